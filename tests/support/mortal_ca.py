"""CAs whose certificates have an end, as those of release 0.13.0 and earlier do."""

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from dida.protocols.security import authority
from dida.protocols.security.files import write


def give_an_end(folder, ends, *others):
    """Make the CA in `folder` expire at `ends`, copy its `ca.pem` to the other folders, and return that text."""
    old = authority.load(folder / "ca.pem")
    builder = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), old.serial_number, old.not_valid_before_utc.replace(tzinfo=None)
    ).not_valid_after(ends)
    for extension in old.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    pem = builder.sign(authority.load_key(folder / "ca.key"), SHA256()).public_bytes(Encoding.PEM)
    for each in (folder, *others):
        write(each / "ca.pem", pem)
    return pem.decode()
