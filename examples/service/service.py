"""A small bank on RushKV. Start it several times with different ports; ../README.md shows how.

It has no retry loop and no repair job: the library retries, and transactions keep related keys in step.
"""

import contextlib
import json
import secrets
import signal
import sys
import threading
import urllib.parse
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import rushkv

SESSION_SECONDS = 1800

# The timeout outlasts the election after a node has failed.
kv = rushkv.connect(timeout=15)
config = kv.live_map("bank/config/")

Form = dict[str, str]


class Refused(Exception):
    """The request is not allowed."""


def sign_up(form: Form) -> object:
    """Create a user with an e-mail address that nobody else has, an account and a session."""
    user, session = secrets.token_hex(8), secrets.token_hex(16)
    email = f"bank/emails/{form['email']}"
    created = kv.txn(
        when=[rushkv.Absent(email)],
        then=[
            rushkv.Put(email, user),
            rushkv.Put(f"bank/accounts/{user}", int(config.get("bank/config/bonus", b"100"))),
            rushkv.Put(f"bank/sessions/{session}", user, ttl=SESSION_SECONDS),
        ],
    )
    if not created:
        raise Refused("this e-mail address is taken")
    return {"session": session}


def account_of(form: Form) -> str:
    """Return the key of the caller's account. Each use renews the session."""
    user = kv.get(f"bank/sessions/{form['session']}", ttl=SESSION_SECONDS)
    if user is None:
        raise Refused("the session has expired")
    return f"bank/accounts/{user.decode()}"


def balance(form: Form) -> object:
    return {"balance": int(kv.get(account_of(form)) or 0)}


def transfer(form: Form) -> object:
    own, amount = account_of(form), int(form["amount"])

    def pay(tx: rushkv.Transaction) -> int:
        receiver, funds = tx.get(f"bank/emails/{form['to']}"), int(tx.get(own) or 0)
        if receiver is None:
            raise Refused("nobody has this e-mail address")
        if not 0 < amount <= funds:
            raise Refused(f"the amount must be between 1 and {funds}")
        tx.add(own, -amount)
        tx.add(f"bank/accounts/{receiver.decode()}", amount)
        return amount

    return {"sent": kv.transact(pay)}


def status(_: Form) -> object:
    leader, users = kv.get_many(["bank/leader", "bank/statistics/users"])
    instances = [record.value.decode() for record in kv.scan("bank/instances/")]
    return {"leader": leader and leader.decode(), "instances": instances, "users": int(users or 0)}


def lead(address: str) -> None:
    """One instance at a time counts the users. A leader that has lost its lock becomes a candidate again."""
    while True:
        with contextlib.suppress(rushkv.LockLost, rushkv.Unavailable, rushkv.OutcomeUnknown):
            with kv.lock("bank/leader", value=address) as leadership:
                while not leadership.wait_until_lost(timeout=1):
                    users = sum(1 for _ in kv.scan("bank/accounts/", keys_only=True))
                    kv.txn(when=[leadership.condition], then=[rushkv.Put("bank/statistics/users", users)])


ROUTES: dict[str, Callable[[Form], object]] = {
    "/sign-up": sign_up,
    "/balance": balance,
    "/transfer": transfer,
    "/status": status,
}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        try:
            form = dict(urllib.parse.parse_qsl(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()))
            code, result = 200, ROUTES[self.path](form)
        except (KeyError, ValueError) as error:
            code, result = 400, {"error": f"invalid request: {error}"}
        except Refused as error:
            code, result = 409, {"error": str(error)}
        except rushkv.Error as error:
            # Proxies retry a 503, so it must mean that nothing has happened.
            code, result = 500 if error.may_have_happened else 503, {"error": str(error)}
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(result).encode() + b"\n")


def main() -> None:
    # A normal exit deletes the registration and releases the lock.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1]) if len(sys.argv) > 1 else 8000), Handler)
    address = f"127.0.0.1:{server.server_port}"
    kv.register(f"bank/instances/{address}", address)
    threading.Thread(target=lead, args=(address,), daemon=True).start()
    print(f"serving on {address}", flush=True)
    with contextlib.suppress(KeyboardInterrupt):
        server.serve_forever()


if __name__ == "__main__":
    main()
