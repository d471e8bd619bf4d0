"""Finds the domains of the cookies of sticky routes."""

import pytest

from manager.routes.cookie_domains import cookie_domains


@pytest.mark.parametrize(
    ("hosts", "domain"),
    [
        ("a.test a.test", None),
        ("a.test b.test intranet", None),
        ("a.co.uk b.co.uk", None),
        ("*.apps.a.test", "apps.a.test"),
        ("a.test www.a.test", "a.test"),
        ("app.eu.a.test api.eu.a.test", "eu.a.test"),
        ("x.app.a.test x.myapp.a.test", "a.test"),
        ("app.a.co.uk *.a.co.uk", "a.co.uk"),
    ],
)
def test_hosts_share_no_more_than_they_have_in_common(hosts: str, domain: str | None) -> None:
    assert cookie_domains(hosts.split()) == (dict.fromkeys(hosts.split(), domain) if domain else {})
