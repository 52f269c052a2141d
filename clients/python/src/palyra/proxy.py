"""Chooses the HTTP proxy for a replica, by the rules of crates/host/src/proxy.rs."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass


def proxy_for(url: str) -> str | None:
    """Returns the URL of the proxy, or `None` for a direct connection."""
    parts = urlsplit(url)
    host = (parts.hostname or "").rstrip(".")
    ip = address(host)
    if is_under(host, "localhost") or (ip and (ip.is_loopback or ip.is_unspecified)):
        return None
    if any(exempts(entry, host, parts.port or 443) for entry in re.findall(r"[^\s,;\"']+", variable("no_proxy"))):
        return None
    # ALL_PROXY is ignored, because it is often meant for other programs.
    proxy = variable("https_proxy")
    if not proxy and not proxy_bypass(parts.netloc):
        # The system settings of Windows and macOS.
        proxy = getproxies().get("https", "").strip()
    return f"http://{proxy}" if proxy and "://" not in proxy else proxy or None


def variable(name: str) -> str:
    """As in curl, the lower-case name takes precedence. An empty variable counts as unset."""
    value = os.environ.get(name, "").strip() or os.environ.get(name.upper(), "")
    return value.strip("\ufeff\"' \t\r\n")


def address(text: str) -> IPv4Address | IPv6Address | None:
    with suppress(ValueError):
        ip = ip_address(text.strip("[]"))
        return getattr(ip, "ipv4_mapped", None) or ip
    return None


def is_under(host: str, domain: str) -> bool:
    return f".{host}".endswith(f".{domain}")


def exempts(entry: str, host: str, port: int) -> bool:
    """An entry of NO_PROXY is `*`, a CIDR range, or a host or domain with an optional port."""
    ip = address(host)
    if "/" in entry:
        with suppress(ValueError):
            return ip is not None and ip in ip_network(re.sub(r"[][]", "", entry), strict=False)
        return False
    if ":" in entry and not address(entry):
        entry, _, listed = entry.rpartition(":")
        if listed != str(port):
            return False
    return entry == "*" or (ip == address(entry) if ip else is_under(host, entry.lower().lstrip("*").strip(".")))
