"""Each method is patched once, however many threads ask for it."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from runstate.runs import patches


def test_threads_that_race_for_a_patch_wrap_the_method_once():
    class Client:
        def send(self):
            return "sent"

    together = threading.Barrier(2)

    def wrap(send):
        with suppress(threading.BrokenBarrierError):
            together.wait(0.05)  # for a second thread that has found the method unpatched
        return lambda client: f"wrapped and {send(client)}"

    def patch_and_send(_):
        patches.patch(Client, "send", wrap)
        return Client().send()

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(patch_and_send, range(2))) == ["wrapped and sent"] * 2
    assert together.broken


def test_a_thread_that_misses_the_cache_of_install_patches_nothing_again():
    patches.install()
    methods = (ThreadPoolExecutor.submit, threading.Thread.start)
    patches.install.cache_clear()
    patches.install()
    assert methods == (ThreadPoolExecutor.submit, threading.Thread.start)
