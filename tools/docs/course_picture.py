"""Make docs/images/course.svg, the grade of ABD without write-back: `python -m tools.docs.course_picture`."""

from contextlib import closing
from pathlib import Path

from tests.unit.learn.course.mistakes import MISTAKES

from comity.learn.course.exercises import EXERCISES
from comity.learn.course.grading import grade
from comity.learn.course.picture import draw
from comity.learn.course.sandboxes import Sandboxes

if __name__ == "__main__":
    with closing(Sandboxes(MISTAKES["no write-back"].source().encode(), 300)) as seats:
        picture = draw("abd", grade(EXERCISES["abd"][0], seats))
    (Path(__file__).resolve().parents[2] / "docs" / "images" / "course.svg").write_text(picture)
