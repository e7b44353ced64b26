"""What CONFIG and INFO show of search."""

from tests.support.memory_client import OK
from tests.support.searching import cluster_with_index


def test_settings_describe_searches_and_accept_only_their_present_values():
    _, client = cluster_with_index(nodes=1, documents=1)
    reply = [word.decode() for word in client("CONFIG GET search-*")]
    settings = dict(zip(reply[::2], reply[1::2], strict=True))
    for name, value in settings.items():
        assert client(f"CONFIG SET {name.upper()} {value.upper()}") == OK
        assert client(f"CONFIG SET timeout 9 {name} 77").endswith(f"other than {value} is not supported")
    assert client("CONFIG GET timeout search-on-timeout") == [b"timeout", b"0", b"search-on-timeout", b"fail"]
    assert client("CONFIG HISTORY") == b"[]"
    most, shortest = int(settings["search-max-search-results"]), int(settings["search-min-prefix"])
    assert client(f"FT.SEARCH i * NOCONTENT LIMIT 0 {most}") == [1, b"o:0"]
    assert "exceeds the maximum" in client(f"FT.SEARCH i * LIMIT 0 {most + 1}")
    totals = [client(f"FT.SEARCH i @t:{{{'t0'[:length]}*}}")[0] for length in (shortest - 1, shortest)]
    assert totals == [0, 1]


def test_info_has_the_search_section_where_redis_has_it():
    _, client = cluster_with_index(nodes=1, documents=3)

    def figures():
        lines = (line.split(":") for line in client("INFO search").decode().splitlines()[1:])
        return {name.removeprefix("search_"): value for name, value in lines}

    sections = ["", "default", "all", "all search", "modules", "everything"]
    assert [each for each in sections if b"# Search" in client(f"INFO {each}")] == sections[3:]
    names, before = ("number_of_indexes", "total_num_docs_in_indexes", "used_memory_indexes"), figures()
    assert (before[names[0]], before[names[1]], int(before[names[2]]) > 0) == ("1", "3", True)
    assert client("FT.DROPINDEX i") == OK
    assert [figures()[name] for name in names] == ["0"] * 3
