"""What users write as a port and as an address, and what an endpoint then tells the others."""

import socket

import pytest

from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.runtime.transport.tcp import addresses
from decentral.runtime.transport.tcp.addresses import ADDRESS_VARIABLE, LOOPBACK, PORT_VARIABLE, Address, Place


def test_addresses_are_read_as_people_write_them() -> None:
    right = {
        "gpu-1.example.org:29400": ("gpu-1.example.org", 29400),
        " 203.0.113.9 ": ("203.0.113.9", 0),
        "[2001:db8::1]:5": ("2001:db8::1", 5),
        "2001:db8::1": ("2001:db8::1", 0),
    }
    assert {text: Address.parse(text) for text in right} == right
    assert [*map(Address.parse, ["", ":80", "host:", "host:0", "host:70000", "tcp://host:80", "a b"])] == [None] * 7
    assert [*map(Address.parse, ["me@host:80", "host:80/job", "host:+80", "[host]:80", "1:2:3"])] == [None] * 5
    assert Address.parse("[fe80::1%eth0]") == Address.parse("fe80::1%eth0") == ("fe80::1%eth0", 0)
    assert str(Address("2001:db8::1", 5)) == "[2001:db8::1]:5"


def test_further_ranks_of_a_host_take_the_following_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(PORT_VARIABLE, "5000")
    monkeypatch.setenv(ADDRESS_VARIABLE, "example.org:40000")
    place = Place.read(LOOPBACK, local_rank=2, port=29400)
    assert (place.loopback, place.port) == ("", 5002)
    assert place.list_addresses(5002, [Address("10.0.0.1", 5002)]) == [("example.org", 40002)]


@pytest.mark.parametrize(("variable", "value"), [(PORT_VARIABLE, "http"), (ADDRESS_VARIABLE, "tcp://host:80")])
def test_a_wrong_variable_is_named(variable: str, value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(variable, value)
    with pytest.raises(ConfigError, match=f"found {variable}='{value}'; required: "):
        Place.read(LOOPBACK)


def test_a_port_that_is_taken_is_an_error_only_if_it_was_fixed(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server((LOOPBACK, 0)) as taken:
        port = taken.getsockname()[1]
        with Place.read(LOOPBACK, port=port).open_socket() as listening:
            assert listening.getsockname()[1] != port
        monkeypatch.setenv(PORT_VARIABLE, str(port))
        with pytest.raises(MissingEnvironmentError, match=f"uses port {port}; set {PORT_VARIABLE} to a free port"):
            Place.read(LOOPBACK).open_socket()


def test_others_are_told_how_sessions_have_seen_a_host_before_its_own_addresses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(addresses, "list_outward_addresses", lambda: [("eth0", "192.168.0.2"), ("wg0", "10.8.0.2")])
    monkeypatch.setattr(addresses, "list_interface_addresses", lambda _: ["10.8.0.2"])
    learned = [Address("203.0.113.9", 7), Address(LOOPBACK, 7)]
    assert [host for host, _ in Place().list_addresses(7, learned)] == ["203.0.113.9", "192.168.0.2", "10.8.0.2"]
    named = Place(interface="wg0")
    assert named.list_addresses(7, []) == [("10.8.0.2", 7)]
    assert [*map(named.allows, ["10.8.0.2", "192.168.0.2"])] == [True, False]
