"""Make docs/images/course.svg, the grade of ABD without write-back: `python -m tools.docs.course_picture`."""

from contextlib import closing
from pathlib import Path

from tests.unit.course.mistakes import MISTAKES

from comity.course.grading import grade
from comity.course.picture import draw
from comity.course.seats import Seats
from comity.course.sheets import SHEETS

if __name__ == "__main__":
    with closing(Seats(MISTAKES["no write-back"].source().encode(), 300)) as seats:
        picture = draw("abd", grade(SHEETS["abd"][0], seats))
    (Path(__file__).resolve().parents[2] / "docs" / "images" / "course.svg").write_text(picture)
