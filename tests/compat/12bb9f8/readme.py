import dida

with dida.connect("localhost:2000") as d:
    d.storage.write("count", "0")
    print(d.run("count", ["IncrementOperator"]).result().output)
