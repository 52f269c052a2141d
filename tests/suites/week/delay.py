"""Joins two new TUN devices with a delay, because some kernels lack netem. Arguments: SECONDS NAME NAME."""

import asyncio
import fcntl
import os
import struct
import sys

TUNSETIFF, IFF_TUN = 0x400454CA, 1
loop = asyncio.new_event_loop()


def forward(source, target):
    loop.call_later(float(sys.argv[1]), os.write, target, os.read(source, 65536))


ends = [os.open("/dev/net/tun", os.O_RDWR) for _ in range(2)]
for n, end in enumerate(ends):
    fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", sys.argv[2 + n].encode(), IFF_TUN))
    loop.add_reader(end, forward, end, ends[1 - n])
loop.run_forever()
