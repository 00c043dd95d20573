"""The site of sites.py. It tells who has called, hashes uploads, and echoes on a WebSocket."""

import base64
import hashlib
import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self, value):
        body = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        if key := self.headers["Sec-WebSocket-Key"]:
            return self.echo(key)
        self.answer({"client": self.headers["X-Forwarded-For"], "release": os.environ["RELEASE"], "path": self.path, "forwarded": self.headers["Forwarded"]})

    def do_PUT(self):
        digest, left = hashlib.sha256(), int(self.headers["Content-Length"])
        while piece := self.rfile.read(min(left, 1 << 20)):
            digest.update(piece)
            left -= len(piece)
        self.answer(digest.hexdigest())

    def echo(self, key):
        accept = base64.b64encode(hashlib.sha1(f"{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest())
        self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: %s\r\n\r\n" % accept)
        # The client sends only frames of one byte.
        while frame := self.rfile.read(7):
            self.wfile.write(bytes([frame[0], 1, frame[6] ^ frame[2]]))

    def log_message(self, *_):
        pass


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("", int(os.environ.get("PORT_HTTP", 80))), Handler).serve_forever()
