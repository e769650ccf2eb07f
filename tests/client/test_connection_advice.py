"""A client that a running cluster turns away says which setting to check."""

import pytest

from dida.client.requests.conversation import Conversation
from dida.errors import TlsRequired, Unavailable, Untrusted


@pytest.mark.parametrize(
    ("problem", "raised", "advice"),
    [
        (TlsRequired("use dida shell or openssl s_client"), TlsRequired, "a:10000 is protected: set DIDA_TOKEN"),
        (Untrusted("Hostname mismatch"), Unavailable, "Hostname mismatch.*the names that the servers were given"),
    ],
)
def test_the_error_names_the_remedy(problem, raised, advice):
    call = Conversation(["a:10000"], "session", lambda: 0.0).find()
    next(call)
    with pytest.raises(raised, match=advice):
        call.throw(problem)
