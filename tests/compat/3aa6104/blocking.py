from dida.client import connect

with connect("localhost:5001", "localhost:5002") as storage:
    storage.write("visits", "1")
    record = storage.read("visits")
    print(record.value, record.version.number)
    print(storage.update_if_value_is("visits", "1", "2") is not None)
    print(storage.update_if_value_is("visits", "1", "3") is not None)
