import dida

with dida.connect("localhost:2000") as d:
    d.storage.write("pears", "41")
    run = d.run("pears", ["IncrementOperator"])
    print(run.result(timeout=10).output)
    print(d.storage.read("pears").value)
    for outcome in d.map(["pears", "pears"], ["ReaderOperator"]):
        print(outcome.output)
