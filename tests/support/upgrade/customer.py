"""Starts a flow and a Celery chain for each order until standard input closes, and then checks all their results.

Every fifth order is held halfway, so that it stays open across the upgrade, and has a task with a long input that
fails, polls and keeps a file. Any error ends the program.
"""

import select
import sys

from orders import TRANSFERS, charge, is_declined, receipt_of, release, reserve, ship

import dida

PAUSE = 0.4
TIMEOUT = 90


def is_held(number):
    return number % 5 == 0


def place_order(client, number):
    queue = "held" if is_held(number) else "celery"
    chain = reserve.s(number) | charge.s().set(queue=queue) | ship.s()
    return client.submit("invoice", number, is_held(number)), chain.on_error(release.si(number)).delay()


def main():
    with dida.connect(deadline=60) as client:
        client.set_queue("held")
        client.pause_queue("held")
        orders, receipts = [], {}
        while not select.select([sys.stdin], [], [], PAUSE)[0]:
            if is_held(number := len(orders)):
                receipts[number] = client.options(durable=True).submit("file_receipt", number, receipt_of(number))
            orders.append(place_order(client, number))

        client.resume_queue("held")
        for number, (flow, _) in enumerate(orders):
            if is_held(number):
                flow.signal("approved")
        for number, (flow, chain) in enumerate(orders):
            assert flow.value(TIMEOUT) == [1, 2], number
            assert client.state.get(f"count/{number}", int) == 2, number
            result = chain.get(TIMEOUT, propagate=False)
            assert repr(result) == repr(ValueError("declined") if is_declined(number) else number), (number, result)
        for number, run in receipts.items():
            assert run.value(TIMEOUT) == receipt_of(number)[::-1], number
            assert client.call("read_receipt", number) == receipt_of(number), number
        assert client.state.get("transfers", int) == TRANSFERS * len(orders)
        assert client.state.get("left", int) == -client.state.get("right", int) == TRANSFERS * (len(orders) % 2)
    sys.stdout.write(f"{len(orders)}\n")


if __name__ == "__main__":
    main()
