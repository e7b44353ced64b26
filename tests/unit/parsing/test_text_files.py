"""Every reader of text files accepts the same encodings, and rejects oversized or deep input in one line."""

import codecs
import gzip
import json

import pytest

from comity import parsing
from comity.checkers import HistoryError, open_history
from comity.cli.simulate_options import topology_of
from comity.server.charters import read_signing_key_file
from comity.server.config import load, read_users_file
from comity.server.encryption import load_master_key
from comity.server.errors import SettingsError
from comity.server.peers.cluster_key import ClusterKeyFile

SAVED_FORMS = {
    "utf-8 with a mark": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "powershell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "utf-16be": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
}
EVENTS = [{"process": 0, "type": kind, "f": "write", "value": "é😀"} for kind in ("invoke", "ok")] * 400
KEY = "0123456789abcdef" * 4 + "\n"


def operations(path):
    return list(open_history(path).history.operations)


READERS = {
    "node.toml": ('# é\nnode = 7\ncluster = "shop"\n', lambda path: load(path, {}, {})),
    "users.acl": ("user app on nopass ~é:* +@read\nuser other off\n", read_users_file),
    "cluster.key": (KEY, lambda path: ClusterKeyFile(path).text),
    "master.key": (KEY, lambda path: load_master_key(f"file:{path}")),
    "node-1.key": (KEY, read_signing_key_file),
    "admin.password": ("sécret\n", parsing.read_password),
    "places.toml": ('nodes = ["é", "é"]\ninside_ms = 1\n', topology_of),
    "places.json": ('{"nodes": ["é", "é"],\n"inside_ms": 1}\n', topology_of),
    "lines.jsonl": ("".join(json.dumps(each, ensure_ascii=False) + "\n" for each in EVENTS), operations),
    "array.json": (json.dumps(EVENTS, indent=8, ensure_ascii=False), operations),
    "history.edn": ('{:process 0 :type :invoke :f :write :value "é\n"}\n', operations),
    "jepsen.log": ("0\t:invoke\t:write\t1\n0\t:ok\t:write\t1\n", operations),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", READERS)
def test_reader_gives_the_same_result_for_every_saved_form(tmp_path, name):
    text, read = READERS[name]
    path = tmp_path / name
    path.write_bytes(text.encode())
    expected = read(str(path))
    assert expected
    for form, save in SAVED_FORMS.items():
        path.write_bytes(save(text))
        assert read(str(path)) == expected, form
        if read is operations:
            path.write_bytes(gzip.compress(save(text)))
            assert read(str(path)) == expected, form


@pytest.mark.parametrize("name", ["node.toml", "places.json", "lines.jsonl", "array.json", "history.edn"])
@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_other_or_truncated_encoding_is_rejected_with_the_remedy(tmp_path, name, encoding):
    text, read = READERS[name]
    (tmp_path / name).write_bytes(text.encode(encoding, "replace")[: -1 if encoding == "utf-16" else None])
    with pytest.raises((SettingsError, HistoryError, OSError), match="text; save the file as UTF-8"):
        read(str(tmp_path / name))


def test_users_file_keeps_bytes_that_are_not_utf8(tmp_path):
    (tmp_path / "users.acl").write_bytes(b"user\tcaf\xe9  on nopass\n")
    assert list(read_users_file(str(tmp_path / "users.acl"))) == [b"caf\xe9"]


def test_pem_file_in_utf16_is_rejected_by_name(tmp_path):
    (tmp_path / "ca.crt").write_text("-----BEGIN", "utf-16")
    with pytest.raises(OSError, match=r"ca\.crt is UTF-16 text"):
        parsing.read_pem(tmp_path / "ca.crt")


@pytest.mark.parametrize("name", [name for name, (_, read) in READERS.items() if read is not operations])
def test_oversized_file_is_rejected_with_the_limit(tmp_path, name):
    with (tmp_path / name).open("wb") as file:
        file.truncate(200 << 20)
    with pytest.raises((SettingsError, OSError), match=r"larger than the limit of \d+ [KM]iB"):
        READERS[name][1](str(tmp_path / name))


DEEP_FILES = [
    ("node.toml", "a = " + "[" * 5000),
    ("node.toml", "a = " + "{a = " * 5000),
    ("node.toml", "a." * 50_000 + "a = 1"),
    ("node.toml", "[" + '"a".' * 50_000 + "a]"),
    ("node.toml", "node = " + ("{" + "a." * 50 + "a = ") * 50 + "1" + "}" * 50),
    ("places.toml", "nodes = " + "[" * 5000),
    ("places.json", '{"nodes": ' + "[" * 5000),
    ("array.json", '[{"value": ' + "[" * 200_000),
]


@pytest.mark.parametrize(("name", "text"), DEEP_FILES, ids=range(len(DEEP_FILES)))
def test_deep_nesting_is_rejected_with_the_limit(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    with pytest.raises((SettingsError, HistoryError, OSError), match="more than 100 levels"):
        READERS[name][1](str(tmp_path / name))


def test_brackets_and_dots_in_strings_and_comments_are_not_nesting(tmp_path):
    noise = "[{." * 200
    text = f"# {noise}\na = \"\\\"{noise}\"\nb = '{noise}'\nc = '''\n'{noise}'''\n"
    text += f'd = """\n"{noise}""""\ne = [{"1.5, " * 200}]\n'
    (tmp_path / "a.toml").write_text(text)
    assert parsing.read_toml(tmp_path / "a.toml", 1 << 20) == text.encode()
    assert not parsing.is_json_too_deep(json.dumps(['"' + noise]).encode())


def test_redis_configuration_is_rejected_with_equivalents_and_without_its_password(tmp_path):
    path = tmp_path / "redis.conf"
    path.write_text("# Redis\nbind ::1 -::2\nport 7000\nmaxmemory 1gb\nrequirepass hunter2\nhz 10\n")
    with pytest.raises(SettingsError, match="is a Redis configuration") as caught:
        load(str(path), {}, {})
    message = str(caught.value)
    for part in ('redis = "[::1]:7000"', "CONFIG SET maxmemory 1gb", "comity user add", "hz -> see"):
        assert part in message
    assert "hunter2" not in message


def test_toml_with_a_missing_equals_sign_is_not_taken_for_a_redis_configuration(tmp_path):
    (tmp_path / "node.toml").write_text("node = 1\nport 7000\n")
    with pytest.raises(SettingsError, match="not valid TOML"):
        load(str(tmp_path / "node.toml"), {}, {})
