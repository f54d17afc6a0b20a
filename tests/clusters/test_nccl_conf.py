"""Weft does not override the network interface that a configuration file of NCCL chooses."""

import pytest

from weft.clusters import network_interfaces


@pytest.mark.ci
@pytest.mark.parametrize(
    ("file", "named", "text", "is_respected"),
    [
        ("site", "", "NCCL_DEBUG=WARN\nNCCL_SOCKET_IFNAME=ib0", True),
        ("site", "", "#NCCL_SOCKET_IFNAME=ib0", False),
        (".nccl.conf", "", "NCCL_SOCKET_IFNAME=ib0", True),
        (".nccl.conf", "other", "NCCL_SOCKET_IFNAME=ib0", False),
        ("other", "other", "NCCL_SOCKET_IFNAME=ib0", True),
    ],
)
def test_the_files_that_nccl_reads_are_respected(tmp_path, monkeypatch, file, named, text, is_respected):
    (tmp_path / file).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("NCCL_CONF_FILE", named)
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    monkeypatch.setattr(network_interfaces, "SITE_NCCL_CONF", "site")
    monkeypatch.setattr(network_interfaces, "interface_of", lambda address: "eth0")
    assert network_interfaces.nccl_variables("192.0.2.1") == ({} if is_respected else {"NCCL_SOCKET_IFNAME": "=eth0"})
