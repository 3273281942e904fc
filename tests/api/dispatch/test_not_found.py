"""404 and 405 responses for unknown paths and methods."""

from __future__ import annotations

import pytest

from tests.api.support.server import OPERATOR_KEY, Api, served


@served
async def test_unknown_path_gets_404(api: Api) -> None:
    for method, path, key in (
        ("GET", f"/v1/spaces/{api.space}/nothing", api.key),
        ("POST", f"/v1/spaces/{api.space}", api.key),
        ("GET", f"/v1/spaces/{api.space}/", api.key),
        ("GET", "/v1/nothing", api.key),
        ("GET", "/admin/v1/nothing", OPERATOR_KEY),
        ("GET", "/nothing", None),
        ("GET", "/", None),
        ("GET", "//healthz", None),
    ):
        reply = await api.request(method, path, key=key)
        assert (reply.status, reply.code) == (404, "NOT_FOUND"), path
        assert path in reply.error["message"]


@pytest.mark.parametrize("path", ["/batch/", "/claims/"])
@served
async def test_trailing_slash_gets_a_hint_instead_of_a_redirect(api: Api, path: str) -> None:
    reply = await api.call("POST", path, {})
    assert reply.status == 404
    assert "remove the trailing slash" in reply.error["message"]


@served
async def test_unsupported_method_gets_405_with_allow(api: Api) -> None:
    for method, path, key, allow in (
        ("DELETE", f"/v1/spaces/{api.space}/claims", api.key, "GET, POST"),
        ("POST", "/v1/whoami", api.key, "GET"),
        ("PUT", "/admin/v1/spaces", OPERATOR_KEY, "GET, POST"),
        ("POST", "/healthz", None, "GET"),
        ("OPTIONS", "/readyz", None, "GET"),
    ):
        reply = await api.request(method, path, key=key)
        assert (reply.status, reply.code) == (405, "METHOD_NOT_ALLOWED"), path
        assert reply.headers["Allow"] == allow


@served
async def test_authorization_precedes_404_and_405(api: Api) -> None:
    other = await api.make_space()
    for path in ("nothing", "claims"):
        for key, status in ((None, 401), ("unknown", 401), (OPERATOR_KEY, 401)):
            assert (await api.call("DELETE", f"/{path}", key=key)).status == status, (path, key)
        assert (await api.request("DELETE", f"/v1/spaces/{other}/{path}", key=api.key)).status == 403
    assert (await api.operate("GET", "/nothing", key=api.key)).status == 403
    assert (await api.operate("GET", "/nothing", key=None)).status == 401
    assert (await api.request("GET", "/v1/nothing", key="unknown")).status == 401


@pytest.mark.parametrize("key", ["src/main.py", "x/release", "a/b/renew"])
@served
async def test_a_claim_is_renewed_and_released_after_a_proxy_has_decoded_its_key(api: Api, key: str) -> None:
    owner = {"scopeId": await api.run(), "holder": "h", "holderSession": "1"}
    token = {"token": (await api.call("POST", "/claims", {**owner, "key": key}))["token"]}
    assert (await api.call("POST", f"/claims/{key}/renew", token, key="unknown")).status == 401
    assert (await api.call("POST", f"/claims/{key}/renew", token))["generation"] == 1
    assert (await api.call("POST", f"/claims/{key}/release", token))["released"]


@served
async def test_a_key_whose_slashes_were_merged_does_not_release_another_claim(api: Api) -> None:
    owner = {"scopeId": await api.run(), "holder": "h", "holderSession": "1"}
    double, single = [(await api.call("POST", "/claims", {**owner, "key": key}))["token"] for key in ("a//b", "a/b")]
    reply = await api.call("POST", "/claims/a/b/release", {"token": double})
    assert reply.code == "STALE_CLAIM"
    assert "no proxy decodes the path" in reply.error["message"]
    assert (await api.call("POST", "/claims/a%2Fb/verify", {"token": single}))["valid"]


@served
async def test_a_split_name_without_a_token_is_not_guessed(api: Api) -> None:
    for method, path in (("PUT", "/runs/a/b"), ("PUT", "/permits/by-name/a/b/c"), ("POST", "/claims/a/b/revoke")):
        reply = await api.call(method, path, {})
        assert reply.status == 404
        assert "no proxy decodes the path" in reply.error["message"]
    assert "proxy" not in (await api.call("POST", "/tasks/a/b/cancel", {})).error["message"]
