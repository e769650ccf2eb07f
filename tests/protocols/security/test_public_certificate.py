"""What a gateway reports about the certificate of its public name."""

import pytest

from dida.process.clock import time_of_day, utc
from dida.protocols.security import authority
from dida.protocols.security.identity import Identity
from dida.protocols.security.public_certificate import PublicCertificate
from dida.services import http


@pytest.fixture
def public(tmp_path):
    authority.create(tmp_path, "web", utc())
    file = authority.issue(tmp_path, Identity("web", "http", "site"), utc(), days=90, hosts=["dida.example"])
    return PublicCertificate("dida.example", file, file.with_suffix(".key"))


@pytest.mark.parametrize(("days", "expected"), [(-1, "is not valid until"), (80, "expires on"), (91, "expired on")])
def test_its_dates_are_watched(public, days, expected):
    (problem,) = public.problems(time_of_day() + days * 86_400)
    assert expected in problem


def test_a_rejected_file_is_reported_until_it_is_corrected(public, tmp_path):
    good = public.files.path.rename(tmp_path / "good")
    public.files.path.write_text("nonsense")
    assert "is not used" in public.problems(time_of_day())[0]
    good.rename(public.files.path)
    assert public.problems(time_of_day() + 60 * 86_400) == []


def test_the_home_of_an_unknown_user_is_a_missing_file(monkeypatch, capsys):
    monkeypatch.setattr(http.tls, "mine", object)
    options = http.Options()
    options.update({"public-name": "a", "public-certificate": "~typo/cert.pem", "public-key": "~typo/key.pem"})
    with pytest.raises(SystemExit) as caught:
        http._use_public_certificate(options)
    assert "~typo/cert.pem" in f"{caught.value}{capsys.readouterr().err}"
