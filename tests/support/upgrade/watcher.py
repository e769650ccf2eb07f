"""Prints each new value of the record KEY until it is killed: watcher.py KEY [URL...]"""

import sys

import dida

if __name__ == "__main__":
    key, *urls = sys.argv[1:]
    with dida.connect(*urls, deadline=60) as client:
        for change in client.storage.watch(key):
            sys.stdout.write(f"{change.value}\n")
            sys.stdout.flush()
