from dida.testing import MemoryStorage, every_crash, run_chain

CHAIN = ["VisitsOperator", "VisitsOperator"]


def test_it_counts():
    run = run_chain(CHAIN, "page", {"page": "41"})
    assert run.output == "42"
    assert run.storage.values == {"page": "43"}
    assert [str(touch.version) for touch in run.steps[1].records] == ["2.1", "3.1"]


def test_runs_on_one_storage():
    storage = MemoryStorage({"page": "0"})
    for _ in range(3):
        run_chain(CHAIN, "page", storage)
    assert storage.values == {"page": "6"}


def test_it_counts_once_whatever_dies():
    calm = run_chain(CHAIN, "page", {"page": "41"})
    for run in every_crash(CHAIN, "page", {"page": "41"}):
        assert run.storage.records == calm.storage.records, run.crash


def test_the_last_item_is_sold_once():
    def another_customer(storage):
        if storage.read("book").value != "0":
            storage.write("book", "0")

    for run in every_crash("SellOperator", "book", {"book": "1"}, meanwhile=another_customer, zombie=True):
        sold = run.output == "sold number 1"
        versions = [value for _, value in run.storage.versions("book")]
        assert versions == ["0", "1"], (run.crash, sold)
