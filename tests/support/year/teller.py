"""One client that lives through the whole year, and makes transfers by flows and by its own transactions in turn.

A line on standard input asks for an audit. It has the two monotonic times between which acknowledgements do not bind.
"""

import itertools
import os
import select
import sys
from collections import Counter
from functools import partial
from time import monotonic

import dida
from tests.support.year.bank import book, changes_of

PAUSE = 0.25
say = partial(print, flush=True)


class Teller:
    def __init__(self, client):
        self.client = client
        self.acknowledged = {}
        self.runs = {}
        self.document = os.urandom(200_000)
        self.blob = client.blobs.put(self.document, keep=True)

    def transfer(self, number):
        if number % 2:
            self.runs[number] = self.client.submit("payment", number).id
        else:
            assert self.client.storage.transact(partial(book, number=number)) == 1
        self.acknowledged[number] = monotonic()

    def audit(self, attempts, backed_up, destroyed):
        """Check every transfer since the beginning, including those that got no reply."""
        client = self.client
        for run in client.runs(state="running", operator="payment").runs:
            client.find(run.run).result(timeout=90)
        balances = Counter()
        lost = 0
        for number in range(1, attempts + 1):
            times = client.state.get(f"booked/{number}", int, default=0)
            assert times <= 1, f"transfer {number} was booked {times} times"
            if times:
                balances.update(changes_of(number))
                if number in self.runs:
                    assert client.find(self.runs[number]).result(timeout=30).output == "1", number
            elif number in self.acknowledged:
                assert backed_up < self.acknowledged[number] < destroyed, f"transfer {number} is lost"
                lost += 1
        assert {account: client.state.get(account, int) for account in balances} == dict(balances)
        assert client.blobs.open(self.blob).read() == self.document
        say(f"audited {attempts} transfers: {len(self.acknowledged)} acknowledged, {lost} lost after the backup")


def main():
    with dida.connect(deadline=30) as client:
        teller = Teller(client)
        for number in itertools.count(1):
            try:
                teller.transfer(number)
                say("acknowledged", number)
            except dida.DidaError as problem:
                say("error", number, problem)
            if select.select([sys.stdin], [], [], PAUSE)[0]:
                teller.audit(number, *map(float, input().split()))


if __name__ == "__main__":
    main()
