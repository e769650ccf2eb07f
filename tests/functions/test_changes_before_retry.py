"""The attempt after `dida.Retry` must repeat the changes of its predecessor."""

import pytest

import dida


def test_the_error_names_retry_and_what_to_write(dida_client):
    @dida.operator
    def send(ctx: dida.Context) -> None:
        if ctx.attempt == 1:
            ctx.state.set("mail/status", "throttled")
            raise dida.Retry(after=2)
        ctx.state.set("mail/status", "sent")

    with pytest.raises(dida.RunFailed, match=r"dida\.Retry.*raise before"):
        dida_client.options(durable=True).call(send)


def test_a_change_that_every_attempt_repeats_may_be_followed_by_another(dida_client):
    @dida.operator
    def send(ctx: dida.Context) -> str:
        ctx.state.set("mail/status", "sending")
        if ctx.attempt < 3:
            raise dida.Retry(after=2)
        ctx.state.set("mail/status", "sent")
        return ctx.state.get("mail/status", object)

    assert dida_client.options(durable=True).call(send) == "sent"
