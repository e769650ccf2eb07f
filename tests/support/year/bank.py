"""The application of the year's scenario. A transfer's number decides its accounts and its amount."""

import dida

ACCOUNTS = 5


def changes_of(number):
    """Return what a transfer adds to each of its two accounts."""
    source = number % ACCOUNTS
    target = (source + 1 + number % 3) % ACCOUNTS
    return {f"account/{source}": -number, f"account/{target}": number}


def book(state, number):
    """Make a transfer, and return how often it has now been made."""
    for account, amount in changes_of(number).items():
        state.update(account, int, lambda balance, amount=amount: balance + amount, default=0)
    return state.update(f"booked/{number}", int, lambda times: times + 1, default=0)


@dida.operator(atomic=True)
def transfer(ctx: dida.Context, number: int) -> int:
    return book(ctx.state, number)


@dida.operator(on="gpu")
def screen(number: int) -> int:
    """Only the worker machine has this label, so no payment finishes without it."""
    return number


@dida.flow
async def payment(flow: dida.Flow, number: int) -> int:
    number = await flow.call(screen, number)
    await flow.sleep(1)
    return await flow.call(transfer, number)


@dida.flow
async def annual_report(flow: dida.Flow, year: int) -> int:
    await flow.signal("close")
    return await flow.call(screen, year)
