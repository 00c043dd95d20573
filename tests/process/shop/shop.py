#!/usr/bin/env python3
"""A shop that stores orders in PostgreSQL. Release 2 adds a column.

shop.py migrate RELEASE
shop.py serve RELEASE HOST PORT
"""

import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# Each may run again, and keeps the release before it working.
MIGRATIONS = [
    "CREATE TABLE IF NOT EXISTS orders (id serial PRIMARY KEY, item text)",
    "ALTER TABLE orders ADD IF NOT EXISTS express boolean DEFAULT false",
]
INSERTS = {
    1: "INSERT INTO orders (item) VALUES (:'item') RETURNING id",
    2: "INSERT INTO orders (item, express) VALUES (:'item', true)"
    " RETURNING id",
}
ITEM_BYTES_MAX = 1024


def sql(statement: str, item: str = "") -> str:
    """Runs a statement with psql, which quotes the item."""
    command = ["psql", "-qAtX", "-v", "ON_ERROR_STOP=1", "-v", f"item={item}"]
    return subprocess.check_output(command, input=statement, text=True)


class Shop(BaseHTTPRequestHandler):
    """GET /ready, GET /orders, and POST /orders with an item."""

    insert = ""

    def do_GET(self) -> None:
        if self.path == "/ready":
            self.reply(200, "ready\n")
        else:
            self.query("SELECT id, item FROM orders ORDER BY id")

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if length.isdecimal() and int(length) <= ITEM_BYTES_MAX:
            item = self.rfile.read(int(length)).decode(errors="replace")
            self.query(self.insert, item.replace("\0", ""))
        else:
            self.reply(400, f"an item has at most {ITEM_BYTES_MAX} bytes\n")

    def query(self, statement: str, item: str = "") -> None:
        try:
            self.reply(200, sql(statement, item))
        except subprocess.CalledProcessError:
            self.reply(503, "the database does not answer\n")

    def reply(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())


def main(verb: str, release: str, host: str = "", port: str = "0") -> None:
    if verb == "migrate":
        for migration in MIGRATIONS[: int(release)]:
            sql(migration)
    elif int(release) in INSERTS:
        Shop.insert = INSERTS[int(release)]
        ThreadingHTTPServer((host, int(port)), Shop).serve_forever()
    else:
        sys.exit(f"there is no release {release}")


if __name__ == "__main__":
    main(*sys.argv[1:])
