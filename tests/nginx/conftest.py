"""Three nodes whose clocks are an hour ahead of nginx's, behind three configurations of nginx."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster, Space
from runstate import Runstate
from tests.cluster.support.certificates import Authority
from tests.integration.conftest import pytest_runtest_makereport as pytest_runtest_makereport
from tests.nginx.server import documented, serving

SKEW_SECONDS = 3_600
# Some differ only in what a proxy would normalize, so one that addresses another's record collides with it.
NAMES = [
    *("src/main.py", "a", "/a", "a/", "./a", "b/../a", "a/b", "a//b", "a%2Fb", "../../../../../../x"),
    *("x/release", "%", "100%25", "a?b=c", "a#b", "a b", "a+b", "a:b", "a\\b", "a;b", "it's (a)*!", "käse/🐌", "..."),
    "🐌" * 256,
]


@dataclass(frozen=True)
class Front:
    """The URL of a proxy, and the CA certificate that clients need for it."""

    url: str
    ca_file: Path

    def client(self, space: Space) -> Runstate:
        return Runstate(api_key=space.key, space_id=space.id, endpoints=self.url, ca_file=str(self.ca_file))

    def environ(self, space: Space) -> dict[str, str]:
        urls = {"RUNSTATE_BASE_URL": self.url, "RUNSTATE_ENDPOINTS": self.url}
        return {**space.environ(), **urls, "RUNSTATE_CA_FILE": str(self.ca_file), "SSL_CERT_FILE": str(self.ca_file)}


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("nginx") / "cluster", options={"clock_skew_ms": SKEW_SECONDS * 1000}) as nodes:
        yield nodes.start()


@pytest.fixture
def space(cluster: Cluster, request: pytest.FixtureRequest) -> Space:
    return cluster.space(request.node.name)


@pytest.fixture(scope="package")
def fronts(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Front]]:
    """`default` has only `proxy_pass`, `prefix` also decodes paths, and `documented` is the manual's recipe."""
    ca_file, tls = Authority.for_clients(tmp_path_factory.mktemp("authority"))
    node = cluster.followers()[0].url
    with (
        serving(f"location / {{ proxy_pass {node}; }}") as default,
        serving(f"location /coord/ {{ proxy_pass {node}/; }}") as prefix,
        documented(cluster.urls, Path(tls["https_certificate"]), Path(tls["https_key"])) as recipe,
    ):
        urls = {"default": default.url, "prefix": f"{prefix.url}/coord", "documented": f"{recipe.url}/coord"}
        yield {name: Front(url, ca_file) for name, url in urls.items()}


@pytest.fixture(params=["default", "prefix", "documented"])
def front(fronts: dict[str, Front], request: pytest.FixtureRequest) -> Front:
    return fronts[request.param]
