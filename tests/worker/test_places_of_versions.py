"""The line in which old versions wait for a place on a worker."""

from twisted.internet.defer import Deferred

from dida.worker.server import bundles
from tests.worker.support.forked_pool import worker  # noqa: F401


def test_versions_that_have_stopped_asking_hold_no_place_in_the_line(worker):  # noqa: F811
    store = bundles.Bundles(worker.clock, None, worker.runners._settings, "", (), str, 1, ("w1", ""), ".")

    def gets_place(code):
        version = store.enter(code)
        waiting = Deferred.fromCoroutine(store._await_room(code, version, 0.0))
        waiting.addErrback(lambda failure: failure.trap(bundles.CodeLacking))
        store.leave(version)
        return version.admitted

    places = bundles.MAX_LIVE_VERSIONS
    assert [gets_place(f"v{number}") for number in range(2 * places)] == [True] * places + [False] * places
    worker.clock.advance(bundles.MIN_STAY_SECONDS + 1)
    assert gets_place("late")
