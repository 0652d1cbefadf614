"""A small HTTPS server that a broker asks."""

import contextlib
import http.server
import ssl
import threading
import urllib.parse


@contextlib.contextmanager
def web_service(pki, answer):
    """Gives its URL. `answer(path, form)` returns a body, or a status and a body."""
    class Handler(http.server.BaseHTTPRequestHandler):
        disable_nagle_algorithm = True

        def do_GET(self):
            path, _, query = self.path.partition("?")
            form = query or self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            said = answer(path, dict(urllib.parse.parse_qsl(form)))
            status, body = said if isinstance(said, tuple) else (200, said)
            with contextlib.suppress(OSError):
                self.send_response(status)
                self.send_header("Content-Length", len(body))
                self.end_headers()
                self.wfile.write(body.encode())

        do_POST = do_GET

        def log_message(self, *_):
            pass

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pki.folder / "server.pem", pki.folder / "server.key")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield f"https://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
