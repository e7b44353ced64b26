"""What the last release offered still works, apart from the listed breaks, and a page lists it."""

import json
import os
import re
from pathlib import Path

import pytest
from tests.releases import sources
from tests.releases.breaks import unexplained_interfaces
from tests.releases.old_sources import LAST, RELEASES, files_of
from tests.releases.surface import (
    command_line,
    emitted_names,
    error_phrases,
    host_programs,
    live_node,
    python_names,
    settings,
    signatures,
)

from comity.observe.error_codes import ERROR_CODES

BASELINE = json.loads((Path(__file__).parent / "surface" / "baselines" / f"{LAST}.json").read_text())
STATIC_PARTS = {"python": python_names, "cli": command_line, "settings": settings, "emitted": emitted_names}
PAGE = python_names.PAGE
ADVICE = "Restore each of these. If users gain from the break, list it in tests/releases/breaks.py."


@pytest.fixture(scope="module", autouse=True)
def parsed_sources_and_clean_environment():
    with pytest.MonkeyPatch.context() as patch, sources.held_in_memory():
        for name in [name for name in os.environ if name.startswith("COMITY_")]:
            patch.delenv(name)
        yield


def assert_still_offered(problems):
    if broken := unexplained_interfaces(problems):
        pytest.fail(
            "\n".join([f"Release {LAST} offered what no longer works:", *broken, ADVICE]), pytrace=False
        )


def test_last_release_has_a_full_baseline():
    assert all(BASELINE[part] for part in (*STATIC_PARTS, "phrases", "live"))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("part", STATIC_PARTS)
def test_static_interfaces_of_the_last_release_still_work(part):
    assert_still_offered(STATIC_PARTS[part].check(BASELINE[part]))


def test_names_that_deploy_uses_on_a_host_of_another_release_still_work():
    assert list(python_names.check(host_programs.USED)) == []


def test_every_import_of_a_host_program_is_recorded():
    paths = (sources.PACKAGE / "ops" / "deploy").rglob("*")
    files = {str(path): path.read_text() for path in paths if path.suffix in (".py", ".sh")}
    assert {"comity.server:node", "comity.server.config:load"} <= host_programs.imported_by(files)
    assert host_programs.imported_by(files) <= host_programs.USED.keys()


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES[RELEASES.index("48b2b363") :])
def test_every_import_of_a_released_host_program_is_recorded(release):
    files = {path: data.decode() for path, data in files_of(release, ("src/comity/ops/deploy",)).items()}
    assert set() < host_programs.imported_by(files) <= host_programs.USED.keys()


def test_phrases_that_the_last_release_looks_for_in_errors_are_unchanged():
    assert_still_offered(error_phrases.check(BASELINE["phrases"]))


@pytest.mark.processes
@pytest.mark.slow
def test_live_interfaces_of_the_last_release_still_work():
    assert_still_offered(live_node.check(BASELINE["live"], live_node.record(set(BASELINE["live"]))))


def listed_python_names():
    return python_names.listed_in(PAGE.read_text())


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_page_lists_every_python_name_that_the_manual_examples_and_skeletons_use():
    taught, listed = python_names.taught(), listed_python_names()
    assert {"comity:open", "comity.blocks:Lock", "comity.replica:KeyedProtocol"} <= taught.keys()
    assert {path: file for path, file in taught.items() if path not in listed} == {}


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("from comity.ops.login import use", "comity.ops.login:use"),
        (">>> from comity.replica import (\n    within_reach as near,\n)", "comity.replica:within_reach"),
        ("from comity import replica as r\nr.within_reach()", "comity.replica:within_reach"),
        ("import comity.ops.login\ncomity.ops.login.use()", "comity.ops.login:use"),
    ],
)
def test_search_finds_a_private_name_in_each_form_of_import(text, path):
    assert set(python_names.used_in(text)) - listed_python_names() == {path}


def test_page_promises_few_names():
    listed = listed_python_names()
    assert len({path.partition(":")[0] for path in listed}) <= 27
    assert len(listed) <= 300


def test_library_reference_describes_exactly_the_promised_names():
    described = re.findall(r"^### (\w+)$", PAGE.with_name("library.md").read_text(), re.MULTILINE)
    promised = {path for path in listed_python_names() if path.startswith("comity.blocks:")}
    assert {f"comity.blocks:{name}" for name in described} == promised


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_every_python_name_on_the_page_exists():
    assert [path for path in listed_python_names() if not python_names.exists(path)] == []


def test_search_for_error_codes_finds_every_public_one():
    assert emitted_names.error_codes() == set(ERROR_CODES)


def test_page_lists_every_error_code_log_event_and_route():
    routes = (each for each in BASELINE["live"] if each.startswith("route"))
    items = [each for each in (*emitted_names.record(), *routes) if not each.startswith("alert")]
    assert [each for each in items if f"`{each.partition(': ')[2]}`" not in PAGE.read_text()] == []


@pytest.mark.parametrize(
    ("part", "recorded"),
    [
        ("python", {"comity:Gone": {}}),
        ("python", {"comity.gone:Client": {}}),
        ("python", {"comity:Client": {"members": {"gone": None}}}),
        ("python", {"comity:ConflictError": {"bases": ["builtins:KeyError"]}}),
        ("python", {"comity.protocols.plugins:read": {"signature": ""}}),
        ("cli", {"serve --gone": ["serve", "--gone"]}),
        ("cli", {"gone": ["gone"]}),
        ("settings", {"gone": 1}),
        ("settings", {"bounds.gone": 1}),
        ("emitted", ["error code: VANISHED"]),
        ("emitted", ["alert: gone"]),
        ("emitted", ["log event: peer gone"]),
    ],
)
def test_check_reports_a_missing_interface(part, recorded):
    assert list(STATIC_PARTS[part].check(recorded))


@pytest.mark.parametrize(
    ("old", "new", "fits"),
    [
        ("a b=", "a b= c=", True),
        ("a :b", "a b=", True),
        ("/a", "b", True),
        ("a :b=", "a **options", True),
        ("a b", "b a", False),
        ("a b", "a c", False),
        ("a b=", "a b", False),
        ("a b=", "a :b=", False),
        ("a", "a b", False),
        ("a", "/a", False),
        ("a *more", "a", False),
    ],
)
def test_signature_fits_only_if_every_old_call_does(old, new, fits):
    assert (not list(signatures.incompatibilities(old, new))) == fits
