"""Tries OIDC on a server and a mock issuer, in a network namespace of their own: tokens, login and revocation.

usage: oidc.py COPEPOD [DIRECTORY]

DIRECTORY has the programs kube-apiserver and etcd. With it, every token also goes to a kube-apiserver with the same
configuration, which must give the same verdict and user.
"""

import base64
import contextlib
import hashlib
import hmac
import json
import os
import re
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

Json = dict[str, Any]
COPEPOD = os.path.abspath(sys.argv[1])
UPSTREAM = os.path.abspath(sys.argv[2]) if sys.argv[2:] else None
CURVES = {"P-256": 32, "P-384": 48, "P-521": 66}
ABSENT = object()

# Tokens that only kube-apiserver accepts, or of which it makes an empty group; docs/security/oidc.md lists them.
STRICTER = {"ES512", "short RSA key", "system group", 'plain: email ""', "plain: email null"}
STRICTER |= {'plain: groups ""', 'plain: groups ["a", ""]'}


def b64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def run(*command: str, data: bytes = b"") -> bytes:
    result = subprocess.run(command, input=data, capture_output=True, check=False)
    assert result.returncode == 0, (command, result.stderr)
    return result.stdout


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 90
    while not condition():
        if time.monotonic() > deadline:
            logs = [f"{log}:\n{log.read_text()[-2000:]}" for log in Path().glob("*.log")]
            sys.exit("\n".join([f"gave up waiting until {what}", *logs]))
        time.sleep(0.1)


def make_key(name: str, kind: int | str) -> Json:
    """Writes the private key to the file `name`, and returns the JWK. `kind` is a number of bits or a curve."""
    if isinstance(kind, int):
        run("openssl", "genrsa", "-out", name, str(kind))
        modulus = run("openssl", "rsa", "-in", name, "-noout", "-modulus").decode().strip().split("=")[1]
        return {"kid": name, "kty": "RSA", "n": b64(bytes.fromhex(modulus)), "e": "AQAB"}
    run("openssl", "genpkey", "-algorithm", "EC", "-pkeyopt", f"ec_paramgen_curve:{kind}", "-out", name)
    size, public = CURVES[kind], run("openssl", "pkey", "-in", name, "-pubout", "-outform", "DER")
    return {"kid": name, "kty": "EC", "crv": kind, "x": b64(public[-2 * size : -size]), "y": b64(public[-size:])}


def sign(claims: Any, alg: str = "RS256", key: str = "rsa", **header: Any) -> str:
    header = {name: value for name, value in {"alg": alg, "kid": key, **header}.items() if value is not ABSENT}
    signed = b64(json.dumps(header).encode()) + "." + b64(json.dumps(claims).encode())
    padding = ["-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:-1"] if alg[0] == "P" else []
    signature = run("openssl", "dgst", f"-sha{alg[2:]}", *padding, "-sign", key, data=signed.encode())
    if key in CURVES:
        numbers = re.findall(r"INTEGER +:(\w+)", run("openssl", "asn1parse", "-inform", "DER", data=signature).decode())
        signature = b"".join(int(number, 16).to_bytes(CURVES[key], "big") for number in numbers)
    return f"{signed}.{b64(signature)}"


class Issuer(BaseHTTPRequestHandler):
    """Serves two issuers, `/plain` and `/cel`, with a public client. It signs Ada in without asking."""

    url = ""
    keys: list[Json] = []
    grants: dict[str, Json] = {}

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def reply(self, body: Json, location: str = "") -> None:
        text = json.dumps(body).encode()
        self.send_response(302 if location else 400 if "error" in body else 200)
        for name, value in [
            ("content-type", "application/json"),
            ("content-length", len(text)),
            ("location", location),
        ]:
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(text)

    def grant(self, terms: Json) -> str:
        code = b64(os.urandom(9))
        self.grants[code] = terms
        return code

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        if path == "/keys":
            self.reply({"keys": self.keys})
        elif path == "/authorization":
            asked = dict(urllib.parse.parse_qsl(query))
            self.reply({}, f"{asked['redirect_uri']}?state={asked['state']}&code={self.grant(asked)}")
        else:
            names = ["authorization", "token"] + (["device_authorization"] if path.startswith("/plain") else [])
            endpoints = {f"{name}_endpoint": f"{self.url}/{name}" for name in names}
            issuer = self.url + path.split("/.well-known")[0]
            self.reply({"issuer": issuer, "jwks_uri": f"{self.url}/keys", **endpoints})

    def do_POST(self) -> None:
        form = dict(urllib.parse.parse_qsl(self.rfile.read(int(self.headers["content-length"])).decode()))
        if self.path == "/device_authorization":
            code = self.grant({"is_pending": True})
            return self.reply({"device_code": code, "user_code": "ABCD", "verification_uri": self.url, "interval": 1})
        code = form.get("code") or form.get("device_code") or form["refresh_token"]
        if self.grants.get(code, {}).pop("is_pending", False):
            return self.reply({"error": "authorization_pending"})
        terms = self.grants.pop(code, None)
        challenge = b64(hashlib.sha256(form.get("code_verifier", "").encode()).digest())
        if terms is None or form["client_id"] != "cluster" or terms.get("code_challenge", challenge) != challenge:
            return self.reply({"error": "invalid_grant"})
        self.reply({"id_token": sign(claims()), "refresh_token": self.grant({})})


def claims(issuer: str = "plain", **changes: Any) -> Json:
    usual = {"iss": f"{Issuer.url}/{issuer}", "aud": "cluster", "exp": int(time.time()) + 3600, "sub": "1"}
    usual |= {"email": "ada@example.org", "groups": ["dev"], "hd": "example.org"}
    return {name: value for name, value in (usual | changes).items() if value is not ABSENT}


def configuration() -> Json:
    with open("ca.crt") as file:
        issuer = {"certificateAuthority": file.read(), "audiences": ["cluster", "second"]}
    issuer["audienceMatchPolicy"] = "MatchAny"
    by_claims = {"username": {"claim": "email", "prefix": "id:"}, "groups": {"claim": "groups", "prefix": "id:"}}
    plain = {
        "issuer": {"url": f"{Issuer.url}/plain", **issuer},
        "claimValidationRules": [{"claim": "hd", "requiredValue": "example.org"}],
        "claimMappings": {**by_claims, "uid": {"claim": "sub"}},
    }
    cel = {
        "issuer": {"url": f"{Issuer.url}/cel", **issuer},
        "claimValidationRules": [{"expression": 'claims.?tenant.orValue("a") == "a"'}],
        "claimMappings": {
            "username": {"expression": "claims.sub"},
            "groups": {"expression": "claims.groups"},
            "extra": [{"key": "example.org/domain", "valueExpression": 'claims.?hd.orValue("")'}],
        },
        "userValidationRules": [{"expression": "!user.username.startsWith('system:')"}],
    }
    return {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": [plain, cel]}


def tokens() -> Iterator[tuple[str, bool, str]]:
    """Each token with its name, and whether Copepod must accept it."""
    now, good = int(time.time()), sign(claims())
    for alg in ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"]:
        yield alg, True, sign(claims(), alg)
    for alg, curve in zip(["ES256", "ES384", "ES512"], CURVES, strict=True):
        yield alg, alg not in STRICTER, sign(claims(), alg, curve)
    yield "no key ID", True, sign(claims(), kid=ABSENT)
    yield "unknown key ID", False, sign(claims(), kid="other")
    yield "foreign key", False, sign(claims(), key="rotated", kid="rsa")
    yield "short RSA key", False, sign(claims(), key="short")
    yield "algorithm of another key type", False, sign(claims(), "ES256")
    yield "critical header", False, sign(claims(), crit=["x"], x=1)
    yield "claims are a list", False, sign([claims()])
    yield "system group", False, sign(claims("cel", groups=["system:masters"]))
    head, body, signature = good.split(".")
    yield "no algorithm", False, b64(b'{"alg":"none"}') + f".{body}."
    signed = b64(b'{"alg":"HS256","kid":"rsa"}') + f".{body}"
    public = run("openssl", "pkey", "-in", "rsa", "-pubout")
    yield "HMAC with the public key", False, f"{signed}.{b64(hmac.digest(public, signed.encode(), 'sha256'))}"
    yield "other claims", False, f"{head}.{sign(claims(sub='2')).split('.')[1]}.{signature}"
    for index, text in enumerate([f"{head}.{body}", f"{head}.{body}.", good[:-8], f"{good}.", f".{body}.{signature}"]):
        yield f"malformed {index}", False, text
    both = ["plain", "cel"]
    changes: list[tuple[str, list[str], list[Any]]] = [
        ("iss", [], [ABSENT, 1, Issuer.url, f"{Issuer.url}/plain/"]),
        ("aud", both, ["second", ["other", "cluster"]]),
        ("aud", [], [ABSENT, None, "", "other", "Cluster", [], ["other"], ["cluster", 1], 1]),
        ("exp", both, [now + 3600.5, str(now + 3600)]),
        ("exp", [], [ABSENT, None, 0, -1, now - 1, "soon", True, []]),
        ("nbf", both, [now - 10, now + 30, None]),
        ("nbf", [], [now + 3000, "soon"]),
        ("iat", both, [now, now + 3000]),
        ("iat", [], ["soon"]),
        ("sub", both, ["a b", "ä"]),
        ("sub", ["plain"], ["", "system:admin"]),
        ("sub", [], [ABSENT, 1, ["1"]]),
        ("email", both, ["Ä@example.org"]),
        ("email", ["cel"], [ABSENT, 1, ["a"], "", None]),
        ("email_verified", both, [True]),
        ("email_verified", ["cel"], [False, "true", None]),
        ("groups", both, ["dev", [], ["a", "b"], None, "", ["a", ""]]),
        ("groups", ["plain"], [ABSENT]),
        ("groups", [], [1, [1], {"a": "b"}, [["a"]]]),
        ("hd", ["cel"], [ABSENT, "other", ["a", "b"], None]),
        ("hd", [], [1]),
        ("tenant", ["plain"], ["b", 1]),
        ("jti", both, ["abc", "", 1]),
    ]
    for name, accepting, values in changes:
        for value, issuer in ((value, issuer) for value in values for issuer in both):
            shown = "absent" if value is ABSENT else json.dumps(value)
            yield f"{issuer}: {name} {shown}", issuer in accepting, sign(claims(issuer, **{name: value}))


def who(address: str, token: str) -> Any:
    """The user of a token, or the HTTP status. The server is one that this script has started."""
    url = f"https://{address}/apis/authentication.k8s.io/v1/selfsubjectreviews"
    review = b'{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}'
    request = urllib.request.Request(
        url, review, {"authorization": f"Bearer {token}", "content-type": "application/json"}
    )
    try:
        with urllib.request.urlopen(request, context=ssl._create_unverified_context()) as response:
            return json.load(response)["status"]["userInfo"]
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return 0


def start(stack: contextlib.ExitStack, *command: str) -> None:
    log = stack.enter_context(open(os.path.basename(command[0]) + ".log", "w"))
    stack.callback(stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log)).kill)


def start_upstream(stack: contextlib.ExitStack) -> str:
    etcd, peer, port = "http://127.0.0.1:2379", "http://127.0.0.1:2380", 6444
    flags = f"--listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls={peer}"
    flags += f" --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}"
    start(stack, f"{UPSTREAM}/etcd", *flags.split())
    flags = f"--etcd-servers={etcd} --bind-address=127.0.0.1 --secure-port={port} --advertise-address=127.0.0.1"
    flags += " --endpoint-reconciler-type=none --cert-dir=upstream --authentication-config=auth.json"
    flags += " --service-account-issuer=local --service-account-key-file=rsa --service-account-signing-key-file=rsa"
    start(stack, f"{UPSTREAM}/kube-apiserver", *flags.split())
    return f"127.0.0.1:{port}"


def check_tokens(address: str, upstream: str | None) -> None:
    for server in filter(None, [address, upstream]):
        for issuer in ["plain", "cel"]:
            token = sign(claims(issuer))
            until(f"{server} accepts a token", lambda: isinstance(who(server, token), dict))  # noqa: B023
    cases, faults = list(tokens()), []
    for name, is_good, token in cases:
        ours = who(address, token)
        theirs = who(upstream, token) if upstream else ours
        if (ours == 401) == is_good or (ours != theirs) != (bool(upstream) and name in STRICTER):
            faults.append(f"{name}: Copepod {ours}, kube-apiserver {theirs if upstream else 'not asked'}")
    assert not faults, "\n".join(faults)
    print(f"{len(cases)} tokens", f"of which {len(STRICTER)} differ from kube-apiserver" if upstream else "")


def check_login(invitation: str, flow: str) -> None:
    """Signs in, and uses the kubeconfig twice with an expired token: the second command needs the rotated refresh token."""
    flags = f"--kubeconfig {flow} --flow {flow} --port 0 --issuer {Issuer.url}/plain".split()
    with subprocess.Popen([COPEPOD, "login", invitation, *flags], stdout=subprocess.PIPE, text=True) as login:
        assert login.stdout
        link = login.stdout.readline().split()[1]
        if flow == "browser":
            urllib.request.urlopen(link, context=ssl.create_default_context(cafile="ca.crt")).close()
        assert "logged in as id:ada@example.org" in login.stdout.read()
    (session,) = [file for file in Path(".kube/cache/copepod").iterdir() if not file.suffix]
    for program in [COPEPOD, "kubectl"]:
        session.write_text(json.dumps(json.loads(session.read_text()) | {"id_token": sign(claims(exp=1))}))
        assert b"kubernetes" in run(program, "--kubeconfig", flow, "get", "services")


def main(stack: contextlib.ExitStack) -> None:
    os.chdir(stack.enter_context(tempfile.TemporaryDirectory()))
    for name in [it for it in os.environ if it.lower().endswith(("_proxy", "display")) or it.startswith("COPEPOD_")]:
        del os.environ[name]
    os.environ.update(HOME=os.getcwd(), KUBECONFIG="data/admin.kubeconfig")
    flags = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=id -addext subjectAltName=IP:127.0.0.1"
    run("openssl", "req", "-x509", *flags.split(), "-keyout", "tls.key", "-out", "ca.crt")
    Issuer.keys = [make_key("rsa", 2048), make_key("short", 1024), *(make_key(curve, curve) for curve in CURVES)]
    rotated = make_key("rotated", 2048)
    issuer, tls = ThreadingHTTPServer(("127.0.0.1", 0), Issuer), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("ca.crt", "tls.key")
    issuer.socket, Issuer.url = tls.wrap_socket(issuer.socket, True), f"https://127.0.0.1:{issuer.server_port}"
    threading.Thread(target=issuer.serve_forever, daemon=True).start()
    with open("auth.json", "w") as file:
        json.dump(configuration(), file)
    address = "127.0.0.1:6443"
    flags = f"--name s1 --config /dev/null --data-dir data --listen {address} --advertise {address}"
    start(stack, COPEPOD, "server", *flags.split(), "--authentication-config", "auth.json")
    check_tokens(address, start_upstream(stack) if UPSTREAM else None)

    Issuer.keys.append(rotated)
    token = sign(claims(), key="rotated")
    until("a new key is fetched", lambda: who(address, token) != 401)
    run(COPEPOD, "create", "rolebinding", "dev", "--clusterrole=view", "--group=id:dev")
    invitation = run(COPEPOD, "user", "invite", "--oidc").decode()
    for flow in ["device", "browser"]:
        check_login(invitation, flow)
    run(COPEPOD, "revoke", "--user", "id:ada@example.org")
    assert who(address, token) == 401

    token = sign(claims("cel"))
    assert who(address, token) != 401
    with open("auth.json", "w") as file:
        json.dump(configuration() | {"jwt": []}, file)
    until("the issuer is no longer trusted", lambda: who(address, token) == 401)
    print("all as expected")


if __name__ == "__main__":
    if "HAS_OWN_NETWORK" not in os.environ:
        os.environ["HAS_OWN_NETWORK"] = "1"
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv])
    run("ip", "link", "set", "lo", "up")
    with contextlib.ExitStack() as resources:
        main(resources)
