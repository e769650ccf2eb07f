"""The id and the due time that a submission gives to its run."""

from tools.harness.ledgers import StoredLedger


def test_the_same_key_gets_another_run_in_each_host_of_tests():
    first, second = (StoredLedger(id_suffix=suffix).submit(id="k") for suffix in "ab")
    assert first != second


def test_a_debounced_submission_replaces_the_pause_and_the_delay_of_the_first():
    it = StoredLedger()
    run = it.submit(unique="key", debounce=50, delay=100)
    it.submit(unique="key", debounce=10)
    assert (it.advance(9), it.advance(1), it.advance(100)) == ([], [run], [])


def test_a_debounced_submission_may_give_a_longer_wait_than_the_first():
    it = StoredLedger()
    run = it.submit(unique="key", debounce=10, max_wait=12)
    it.advance(5)
    it.submit(unique="key", debounce=10, max_wait=14)
    assert (it.advance(8), it.advance(1)) == ([], [run])
