"""The event loop's connections and servers, which it builds on simulated sockets."""

import socket
from functools import partial
from typing import Any, NoReturn

from comity.blocks._cluster_history import CommandHistory
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import NO_SUBPROCESSES
from comity.blocks.programs.net.descriptors import Descriptor, Descriptors
from comity.blocks.programs.net.hosts import Hosts
from comity.blocks.programs.net.pipes import Links
from comity.blocks.programs.net.polling import replace_polling
from comity.blocks.programs.net.ports import Ports
from comity.blocks.programs.net.servers import Server
from comity.blocks.programs.net.socket_loop import SocketLoop
from comity.blocks.programs.net.socket_module import replace_sockets
from comity.blocks.programs.net.sockets import Socket
from comity.blocks.programs.net.transports import Transport
from comity.simulator.runtime.cluster import Cluster

_REFUSED = {
    NO_SUBPROCESSES: "subprocess_exec subprocess_shell connect_read_pipe connect_write_pipe",
    "use TCP": "create_datagram_endpoint create_unix_connection create_unix_server sock_recvfrom "
    "sock_recvfrom_into sock_sendto",
    "connect without TLS": "start_tls",
}


class NetworkLoop(SocketLoop):
    """The complete loop."""

    def __init__(self, cluster: Cluster, links: Links, history: CommandHistory) -> None:
        super().__init__(cluster.world)
        self.links = links
        self.nodes = {f"node{node}": node for node in cluster.processes}
        self.hosts = Hosts(self, self.nodes)
        self.machines = self.hosts.machines
        self.descriptors = Descriptors(self, Ports(cluster, links, history, self.hosts))
        for advice, names in _REFUSED.items():
            for name in names.split():
                setattr(self, name, partial(self._refuse_method, name, advice))

    def replace_network(self, substitutes: Substitutes) -> None:
        """Lead the sockets, lookups and polls of the standard library into the simulation."""
        self.hosts.replace_lookups(substitutes)
        replace_sockets(substitutes, self.descriptors)
        replace_polling(substitutes, self.descriptors)

    def _refuse_method(self, name: str, advice: str, /, *_: object, **__: object) -> NoReturn:
        self.refuse(f"loop.{name}", advice)

    def _check_plain(self, call: str, options: dict[str, Any]) -> None:
        if options.get("ssl"):
            self.refuse(f"loop.{call} with TLS", "leave out `ssl`, and use http:// and redis://")

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        return self.hosts.address_info(host, port, **options)

    async def getnameinfo(self, sockaddr: Any, flags: int = 0) -> tuple[str, str]:
        return self.hosts.name_info(sockaddr, flags)

    def new_socket(self) -> Socket:
        """Return a socket of the calling process, which does not block."""
        return Socket.of(Descriptor(self.descriptors, self.life), 0.0)

    async def create_server(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        self._check_plain("create_server", options)
        if (sock := options.get("sock")) is None:
            hosts = [host] if host is None or isinstance(host, str | bytes) else list(host)
            sock = self.new_socket()
            try:
                for each in hosts:
                    sock.descriptor.check_own(each)
                sock.bind(("", int(port or 0)))
            except BaseException:
                sock.close()
                raise
        elif host is not None or port is not None:
            raise ValueError("host/port and sock can not be specified at the same time")
        elif not isinstance(sock, Socket) and sock.fileno() in self.descriptors.by_number:
            sock = Socket.of(self.descriptors.by_number[sock.fileno()], 0.0)  # gunicorn wraps its sockets.
        self._descriptor_of("create_server", sock)
        server = Server(self.life, sock, protocol_factory)
        if options.get("start_serving", True):
            await server.start_serving()
        return server

    async def create_connection(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        self._check_plain("create_connection", options)
        if (sock := options.get("sock")) is None:
            if port is None:
                raise ValueError("create_connection needs a host and a port")
            sock = self.new_socket()
            try:
                if (local := options.get("local_addr")) is not None:
                    sock.bind(local)
                is_recorded = bool(options.get("minds_history"))
                await self._connect(sock.descriptor, (host, int(port)), is_recorded=is_recorded)
            except BaseException:
                sock.close()
                raise
        elif host is not None or port is not None:
            raise ValueError("host/port and sock can not be specified at the same time")
        return self._start_transport("create_connection", protocol_factory, sock)

    async def connect_accepted_socket(self, protocol_factory: Any, sock: Any, **options: Any) -> Any:
        self._check_plain("connect_accepted_socket", options)
        return self._start_transport("connect_accepted_socket", protocol_factory, sock)

    def _start_transport(self, call: str, protocol_factory: Any, sock: socket.socket) -> Any:
        connection = self._descriptor_of(call, sock).hand_over()
        sock.setblocking(False)
        transport = Transport(self.life.new_context(), *connection, sock)
        transport.start(protocol_factory)
        return transport, transport.get_protocol()

    async def sendfile(self, transport: Any, file: Any, offset: int = 0, count: Any = None, **_: Any) -> int:
        if transport.is_closing():
            raise RuntimeError("Transport is closing")
        file.seek(offset)
        transport.write(data := file.read(count))
        return len(data)
