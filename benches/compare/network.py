"""Emulates a network's latency between all processes of a comparison.

The script moves into a private network namespace, where every packet is routed through a TUN device and the program
kload/delay. Brokers and clients keep their loopback addresses, so no connection can avoid the delay. Unlike a proxy,
the device also delays TCP's handshakes and acknowledgements. Many kernels of virtual machines lack netem.
"""

import contextlib
import ctypes
import fcntl
import os
import socket
import statistics
import struct
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import machine
import programs
from processes import output_of

CLONE_NEWUSER = 0x1000_0000
CLONE_NEWNET = 0x4000_0000
TUNSETIFF = 0x4004_54CA
TUNSETOFFLOAD = 0x4004_54D0
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
IFF_VNET_HDR = 0x4000
TUN_F_CSUM = 0x01
TUN_F_TSO4 = 0x02

DEVICE = "delay"
# `iif lo` matches the packets that a process sends. Packets that return from the device go on to the local table.
# The route names Linux's default congestion control, so that figures don't depend on the machine's choice.
ROUTING = f"""
link set lo up
link set {DEVICE} mtu 9000 txqueuelen 10000 up
route add 127.0.0.0/8 dev {DEVICE} src 127.0.0.1 table 100 congctl cubic
rule add priority 1 iif lo lookup 100
rule add priority 2 lookup local
rule delete priority 0
"""
# Without these settings, the kernel drops packets that have a loopback address on another device.
IPV4_SETTINGS = {"route_localnet": 1, "accept_local": 1, "rp_filter": 0}
PROBES = 21
PROBE_SECONDS_MAX = 10


@contextlib.contextmanager
def emulated(round_trip_ms: float, notes: list[str]) -> Iterator[None]:
    """Delays the packets of this process and its later children, and describes the emulation in `notes`.

    The process never gets the machine's network back, so all downloads must come first.
    """
    command = [str(programs.delay()), f"-one-way={round_trip_ms / 2:f}ms"]
    _enter_namespace()

    # The device stays open here too: if it vanished with a failed relay, the runs would go on without any delay.
    # The relay has its own session, because the clusters still need the network to stop after Ctrl-C.
    with _routed_device() as device, subprocess.Popen(command, stdin=device, start_new_session=True) as relay:
        start = time.monotonic()
        try:
            notes.insert(0, _label(round_trip_ms))
            yield
        finally:
            cores = machine.usage([relay.pid]).cpu_us / 1e6 / (time.monotonic() - start)
            relay.kill()
            notes.append(f"- The emulation took {cores:.2f} cores on average, and dropped {_dropped():,} packets.")


def _enter_namespace() -> None:
    """A user other than root needs a user namespace too, for the right to configure the network."""
    user = os.geteuid()
    group = os.getegid()
    flags = CLONE_NEWNET | (CLONE_NEWUSER if user else 0)
    if ctypes.CDLL(None, use_errno=True).unshare(flags) != 0:
        reason = os.strerror(ctypes.get_errno())
        raise RuntimeError(f"--round-trip needs root or user namespaces, to create a network namespace: {reason}")

    if user:
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
        Path("/proc/self/gid_map").write_text(f"0 {group} 1")


@contextlib.contextmanager
def _routed_device() -> Iterator[BinaryIO]:
    with Path("/dev/net/tun").open("r+b", buffering=0) as device:
        request = struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI | IFF_VNET_HDR)
        fcntl.ioctl(device, TUNSETIFF, request)
        # As with a network card, the kernel hands over up to 64 KiB at once and computes no checksums.
        fcntl.ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)

        for scope in ("all", DEVICE):
            for name, value in IPV4_SETTINGS.items():
                Path("/proc/sys/net/ipv4/conf", scope, name).write_text(str(value))

        output_of(["ip", "-batch", "-"], ROUTING)
        yield device


def _label(round_trip_ms: float) -> str:
    """Checks the delay with TCP handshakes, each of which takes one round trip."""
    times_ms = []
    with socket.create_server(("127.0.0.1", 0), backlog=PROBES) as listener:
        for _ in range(PROBES):
            start = time.monotonic()
            with socket.create_connection(listener.getsockname(), PROBE_SECONDS_MAX):
                times_ms.append((time.monotonic() - start) * 1e3)

    if min(times_ms) < round_trip_ms:
        raise RuntimeError(f"packets are not delayed: a round trip took {min(times_ms):.2f} ms")

    return (
        f"- **Emulated network:** a round trip of {round_trip_ms:g} ms between all clients and nodes "
        f"({statistics.median(times_ms):.2f} ms measured without load). The disk is not emulated."
    )


def _dropped() -> int:
    """The packets for which the device's queue had no room."""
    counters = Path("/proc/self/net/dev").read_text().partition(f"{DEVICE}:")[2].split()
    return int(counters[11])
