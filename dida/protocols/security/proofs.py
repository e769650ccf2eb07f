"""Derives three values from a token: its stored digest, its public tag, and a *proof* that replaces it at one worker.

Anybody with a worker token can become a node, and `dida status` authenticates at every node. So DIDA sends a `dida
worker` neither tokens nor their digests, but only proofs that are of no use at any other node. Other clients, such as
Prometheus, still send it the token itself.
"""

from __future__ import annotations

import hmac
from hashlib import sha256

from dida.base.addresses import is_transient
from dida.protocols.security.identity import Identity


def digest_of(secret: str) -> str:
    """Return the hash under which a token is stored."""
    return sha256(secret.encode("utf-8", "surrogateescape")).hexdigest()


def proof_for(worker: str, digest: str) -> str:
    """Return the secret (the *proof*) that a client sends to one worker instead of its token.

    The proof is an HMAC of the worker's id, so it is useless at any other node.
    """
    return hmac.new(digest.encode(), f"proof for {worker}".encode(), sha256).hexdigest()


def tag_of(digest: str) -> str:
    """Return a token's tag: a public identifier, which the certificates that are issued for the token contain."""
    return hmac.new(digest.encode(), b"tag", sha256).hexdigest()


def token_for(node: Identity | None, token: str) -> str:
    """Return the secret to send in `auth` to a node whose identity has been verified.

    A `dida worker` gets a secret that is valid only at that worker (`proof_for`). Any other node gets the token itself.
    """
    return proof_for(node.id, digest_of(token)) if node is not None and is_transient(node.id) else token
