import pytest

from tests.support.programs import confine_by


@pytest.fixture(params=["namespaces", "Landlock"])
def method(request, monkeypatch):
    """Runs a test under each kind of confinement."""
    confine_by(request.param, monkeypatch)
    return request.param
