"""Forwards frames between the interfaces port0 and port1 after a delay in milliseconds.

It stands in for netem, which not every kernel has.
"""

import queue
import socket
import sys
import threading
import time

ETH_P_ALL = 3
SOL_PACKET, PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING = 263, 15, 23
SO_RCVBUFFORCE = 33


def open_port(name: str) -> socket.socket:
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    port.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)  # keeps offloaded frames whole
    port.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
    port.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
    port.bind((name, ETH_P_ALL))
    return port


def receive(port: socket.socket, line: queue.SimpleQueue, delay_s: float) -> None:
    while frame := port.recv(1 << 17):
        line.put((time.monotonic() + delay_s, frame))


def send(port: socket.socket, line: queue.SimpleQueue) -> None:
    while True:
        due, frame = line.get()
        if (wait_s := due - time.monotonic()) > 0:
            time.sleep(wait_s)
        port.send(frame)


if __name__ == "__main__":
    ports = open_port("port0"), open_port("port1")
    for source, target in ports, ports[::-1]:
        frames: queue.SimpleQueue = queue.SimpleQueue()
        threading.Thread(target=receive, args=(source, frames, float(sys.argv[1]) / 1e3)).start()
        threading.Thread(target=send, args=(target, frames)).start()
    print("ready", flush=True)
