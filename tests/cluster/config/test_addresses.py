"""Parsing of addresses and URLs."""

import pytest

from runstate_cluster.config.addresses import is_loopback, is_wildcard, parse_address, parse_url


@pytest.mark.parametrize(
    ("text", "parsed"),
    [
        ("127.0.0.1:7070", ("127.0.0.1", 7070)),
        ("node-1.example:1", ("node-1.example", 1)),
        ("[::1]:65535", ("::1", 65535)),
    ],
)
def test_parses_host_and_port(text: str, parsed: tuple[str, int]) -> None:
    assert parse_address(text) == parsed


@pytest.mark.parametrize(
    "text",
    [
        "",
        "host",
        "host:",
        ":7070",
        "host:0",
        "host:65536",
        "host:-1",
        "host:+1",
        "host:1_0",
        "host:٣",
        "::1:7070",
        "host:" + "9" * 5_000,
        "h" * 64 + ":1",
        ".".join(["h" * 50] * 6) + ":1",
        "a\x00b:1",
        "a\nb:1",
        "a..b:1",
        "host..:1",
        "é" * 60 + ":1",
    ],
)
def test_rejects_invalid_addresses(text: str) -> None:
    assert parse_address(text) is None


@pytest.mark.parametrize("text", ["a b:1", "http://host:1", "user@host:1", "[::1]", "[]:1", "host:7070/"])
def test_rejects_addresses_with_url_syntax_or_spaces(text: str) -> None:
    assert parse_address(text) is None


@pytest.mark.parametrize(
    ("host", "loopback", "wildcard"),
    [
        ("127.0.0.1", True, False),
        ("127.9.9.9", True, False),
        ("::1", True, False),
        ("localhost", True, False),
        ("0.0.0.0", False, True),
        ("::", False, True),
        ("10.0.0.1", False, False),
        ("localhost.example", False, False),
    ],
)
def test_classifies_loopback_and_wildcard_hosts(host: str, loopback: bool, wildcard: bool) -> None:
    assert (is_loopback(host), is_wildcard(host)) == (loopback, wildcard)


@pytest.mark.parametrize(
    "text",
    ["", "host", "ftp://host", "http://", "http://:1", "http://[::1", "http://host:99999", "http://host:0",
     "http://host:x", "http://a b", "http://a\r\nX-Header: b:1", "http://host/\n", "http://" + "h" * 300],
)  # fmt: skip
def test_rejects_invalid_urls(text: str) -> None:
    assert parse_url(text) is None


@pytest.mark.parametrize(
    "text", ["http://host", "https://node-1.example:7070/base", "http://[::1]:7070", "http://h:1/?q"]
)
def test_parses_urls(text: str) -> None:
    url = parse_url(text)
    assert url is not None
    assert url.geturl() == text
