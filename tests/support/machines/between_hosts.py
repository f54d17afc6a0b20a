"""Makes the workers of a local run behave as they do between hosts, without the rights that network namespaces need."""

from unittest import mock

from weft.clusters.agents.session import LocalSession


def as_between_hosts():
    """Return a context in which local runs plan and communicate as if each worker had its own host."""
    constant = property(lambda session: True, lambda session, value: None)
    return mock.patch.object(LocalSession, "is_virtual_network", constant)
