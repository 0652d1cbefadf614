"""A small HTTPS server that a broker asks."""

import contextlib
import http.server
import ssl
import threading
import urllib.parse


@contextlib.contextmanager
def web_service(pki, answer, version=ssl.TLSVersion.TLSv1_3, client_ca=None, connections=None, requests=None):
    """Gives its URL. `answer(path, form)` returns a body, or a status, a body and optionally headers.

    With a list for `connections`, it keeps connections open and adds their sockets to the list. A list for
    `requests` gets the headers of each request before it is answered."""
    class Handler(http.server.BaseHTTPRequestHandler):
        disable_nagle_algorithm = True
        protocol_version = "HTTP/1.0" if connections is None else "HTTP/1.1"

        def setup(self):
            super().setup()
            if connections is not None:
                connections.append(self.request)

        def do_GET(self):
            path, _, query = self.path.partition("?")
            form = query or self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            if requests is not None:
                requests.append(self.headers)
            said = answer(path, dict(urllib.parse.parse_qsl(form)))
            status, body, *headers = said if isinstance(said, tuple) else (200, said)
            with contextlib.suppress(OSError):
                self.send_response(status)
                self.send_header("Content-Length", len(body))
                for name, value in dict(*headers).items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(body.encode())

        do_POST = do_GET

        def log_message(self, *_):
            pass

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pki.folder / "server.pem", pki.folder / "server.key")
    context.maximum_version = version
    if client_ca:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(client_ca)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield f"https://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
