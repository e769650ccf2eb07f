"""The client of the payment provider."""

import json
import os
from dataclasses import dataclass
from urllib.request import urlopen

import dida


@dataclass
class Payments:
    url: str
    timeout: float

    def charge(self, order_id: str, idempotency_key: str) -> str:
        if payment := self._post("charge", order_id, idempotency_key):
            return payment
        raise dida.NonRetryable("the card was declined")

    def void(self, order_id: str, idempotency_key: str) -> None:
        self._post("void", order_id, idempotency_key)

    def _post(self, action: str, order_id: str, key: str) -> str:
        body = json.dumps({"order": order_id, "key": key}).encode()
        with urlopen(f"{self.url}/{action}", body, self.timeout) as response:  # noqa: S310 - our own setting
            return response.read().decode()


def payments() -> Payments:
    return Payments(os.getenv("PAYMENTS_URL", "http://127.0.0.1:8400"), float(os.getenv("PAYMENTS_TIMEOUT", "2")))
