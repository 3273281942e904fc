"""The console of a real node that `max_feature_level` holds at the previous level."""

from playwright.sync_api import expect

from chaos.harness.cluster import Cluster
from chaos.harness.waiting import eventually
from tests.console.screen import screen


def test_pages_work_and_a_change_is_refused_until_the_cluster_has_risen(browser, tmp_path):
    with Cluster(tmp_path / "cluster", count=1, options={"max_feature_level": 8}) as cluster:
        (node,) = cluster.start().nodes
        space = cluster.space("research")
        queue = space.do(node, "PUT", "/mailboxes/by-name/crawl", {})["id"]
        with screen(browser, node.url) as console:
            console.sign_in(space.key)
            for page in ("runs", "capacity", "cluster", "queues"):
                console.open(page)
            console.button("Pause…").click()
            console.dialog_button("Pause queue").click()
            expect(console.dialog).to_contain_text("needs feature level 9, but the cluster is at level 8")
            expect(console.dialog).to_contain_text("remove the node option `max_feature_level`")
            assert not space.do(node, "GET", f"/mailboxes/{queue}").get("paused")

            console.accepted += ["net::ERR_", "status of 503"]  # while the node restarts
            cluster.stop()
            cluster.configure(node, max_feature_level=9)
            cluster.restart([node])
            eventually(lambda: node.operator_call("GET", "/cluster").body["featureLevel"] == 9, what="the raise")
            console.dialog_button("Pause queue").click()
            console.expect_toast("paused")
            assert space.do(node, "GET", f"/mailboxes/{queue}")["paused"]
