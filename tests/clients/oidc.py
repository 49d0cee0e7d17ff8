"""Tries OIDC on a server and a mock issuer, in a network namespace of their own: tokens, rules and revocation.

usage: oidc.py COPEPOD [DIRECTORY]

DIRECTORY has the programs kube-apiserver and etcd. With it, every token also goes to a kube-apiserver with the same
configuration, which must give the same verdict and user.
"""

import base64
import contextlib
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

# Tokens that only kube-apiserver accepts, or of which it makes an empty group; docs/reference/access.md lists them.
STRICTER = {"ES512", "short RSA key", "system group", 'plain: email ""', "plain: email null"}
STRICTER |= {'plain: groups ""', 'plain: groups ["a", ""]'}

# Rules about the claims in FURTHER, and whether they hold.
FURTHER = {"iat": 1000, "n": 7, "big": 2**53 + 1, "half": 0.5, "kubernetes.io": {"a-b": [1], "namespace": "x"}}
FURTHER |= {"roles": {"a": ["x", "y"]}, "names": "a,b", "nothing": None}
RULES = {
    "claims.exp > claims.iat + 3600.0": True,
    "claims.exp > claims.iat + 3600": False,
    "claims.exp - claims.iat > 3600": True,
    "double(claims.iat) + 3600.0 == 4600.0": True,
    "claims.n == 7 && claims.n in [7] && type(claims.n) == double": True,
    "claims.n % 2 == 1": False,
    "claims.n / 2.0 == 3.5 && claims.half * 2.0 == 1.0": True,
    "int(claims.n) + 1 == 8": True,
    "int(claims.big) == 9007199254740992": True,
    "string(claims.n) == '7'": True,
    "string(claims.big) == '9.007199254740992e+15'": True,
    "string(claims.iat * 999.0) == '999000' && string(claims.iat * 1000.0) == '1e+06'": True,
    "string(claims.half / 1000.0) == '0.0005' && string(claims.half / 10000.0) == '5e-05'": True,
    "timestamp(int(claims.iat)) < timestamp('2000-01-01T00:00:00Z')": True,
    "claims.kubernetes__dot__io.a__dash__b[0] == 1.0": True,
    "claims.kubernetes__dot__io.__namespace__ == 'x'": True,
    "has(claims.kubernetes__dot__io) && !has(claims.other__dot__io)": True,
    "claims.?kubernetes__dot__io.a__dash__b.orValue([]).size() == 1": True,
    "claims['kubernetes.io'].size() == 2": True,
    "dyn(claims.roles.a).exists(role, role == 'y') && dyn(claims.roles).all(key, key == 'a')": True,
    "claims.names.split(',').map(name, 'id:' + name)[1] == 'id:b'": True,
    "has(claims.nothing) && claims.nothing == null": True,
    "claims.missing == 'x'": False,
    "claims.missing == 'x' || true": True,
}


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


class Handler(BaseHTTPRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        pass

    def reply(self, status: int, body: Any, location: str = "") -> None:
        text = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(text)))
        self.send_header("location", location)
        self.end_headers()
        self.wfile.write(text)


class Issuer(Handler):
    """Serves the discovery document of any issuer below its URL. The keys are behind a redirect."""

    url = ""
    keys: list[Json] = []

    def do_GET(self) -> None:
        if self.path == "/keys":
            self.reply(200, {"keys": self.keys})
        elif self.path == "/moved":
            self.reply(302, {}, "keys")
        else:
            self.reply(200, {"issuer": self.url + self.path.split("/.well-known")[0], "jwks_uri": f"{self.url}/moved"})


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
    entries = [plain, cel]
    for index, rule in enumerate(RULES):
        own = {"url": f"{Issuer.url}/rule-{index}", **issuer}
        entries.append({"issuer": own, "claimValidationRules": [{"expression": rule}], "claimMappings": by_claims})
    return {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": entries}


def write_configuration() -> None:
    """With the manual's entry for GitHub Actions, at this issuer."""
    manual = (Path(__file__).parents[2] / "docs/reference/projects.md").read_text()
    (entry,) = re.findall(r"^   - issuer:.*?(?=^   ```)", manual, re.S | re.M)
    own = f"{Issuer.url}/ci\n       certificateAuthority: {json.dumps(Path('ca.crt').read_text())}"
    head = configuration()
    entries = "".join(f"   - {json.dumps(other)}\n" for other in head.pop("jwt"))
    text = "".join(f"{name}: {value}\n" for name, value in head.items()) + f"jwt:\n{entries}"
    Path("auth.yaml").write_text(text + entry.replace("https://token.actions.githubusercontent.com", own))


def job_token(**changes: Any) -> str:
    usual = {"aud": "https://s1.example.org:6443", "repository_id": "123456789", "ref": "refs/heads/main"}
    return sign(claims("ci", **(usual | {"event_name": "push"} | changes)))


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
    for index, (rule, holds) in enumerate(RULES.items()):
        yield rule, holds, sign(claims(f"rule-{index}", **FURTHER))
    yield "CI job", True, job_token()
    for name, other in {"repository_id": "7", "ref": "refs/pull/1/merge", "event_name": "pull_request_target"}.items():
        yield f"CI job with another {name}", False, job_token(**{name: other})
        yield f"CI job without {name}", False, job_token(**{name: ABSENT})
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
    flags += " --endpoint-reconciler-type=none --cert-dir=upstream --authentication-config=auth.yaml"
    flags += " --service-account-issuer=local --service-account-key-file=rsa --service-account-signing-key-file=rsa"
    start(stack, f"{UPSTREAM}/kube-apiserver", *flags.split())
    return f"127.0.0.1:{port}"


def check_tokens(address: str, upstream: str | None) -> None:
    for server in filter(None, [address, upstream]):
        for token in [sign(claims()), sign(claims("cel")), job_token()]:
            until(f"{server} accepts a token", lambda: isinstance(who(server, token), dict))  # noqa: B023
    cases, faults = list(tokens()), []
    for name, is_good, token in cases:
        ours = who(address, token)
        theirs = who(upstream, token) if upstream else ours
        if (ours == 401) == is_good or (ours != theirs) != (bool(upstream) and name in STRICTER):
            faults.append(f"{name}: Copepod {ours}, kube-apiserver {theirs if upstream else 'not asked'}")
    assert not faults, "\n".join(faults)
    print(f"{len(cases)} tokens", f"of which {len(STRICTER)} differ from kube-apiserver" if upstream else "")


def enter_scratch(stack: contextlib.ExitStack) -> None:
    os.chdir(stack.enter_context(tempfile.TemporaryDirectory()))
    for name in [it for it in os.environ if it.lower().endswith(("_proxy", "display")) or it.startswith("COPEPOD_")]:
        del os.environ[name]
    os.environ.update(HOME=os.getcwd(), KUBECONFIG="data/admin.kubeconfig")


def serve(handler: type[Handler]) -> str:
    """Returns the URL. The certificate is in `ca.crt`."""
    flags = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=id -addext subjectAltName=IP:127.0.0.1"
    run("openssl", "req", "-x509", *flags.split(), "-keyout", "tls.key", "-out", "ca.crt")
    ThreadingHTTPServer.request_queue_size = 128
    server, tls = ThreadingHTTPServer(("127.0.0.1", 0), handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("ca.crt", "tls.key")
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"https://127.0.0.1:{server.server_port}"


def start_server(stack: contextlib.ExitStack, *more: str) -> str:
    address = "127.0.0.1:6443"
    flags = f"--name s1 --config /dev/null --data-dir data --listen {address} --advertise {address}"
    start(stack, COPEPOD, "server", *flags.split(), "--authentication-config", "auth.yaml", *more)
    return address


def in_own_network(main: Callable[[contextlib.ExitStack], None]) -> None:
    if "HAS_OWN_NETWORK" not in os.environ:
        os.environ["HAS_OWN_NETWORK"] = "1"
        os.execvp("unshare", ["unshare", "--net", sys.executable, "-B", os.path.abspath(sys.argv[0]), *sys.argv[1:]])
    run("ip", "link", "set", "lo", "up")
    with contextlib.ExitStack() as stack:
        enter_scratch(stack)
        main(stack)
    print("all as expected")


def main(stack: contextlib.ExitStack) -> None:
    Issuer.keys = [make_key("rsa", 2048), make_key("short", 1024), *(make_key(curve, curve) for curve in CURVES)]
    rotated = make_key("rotated", 2048)
    Issuer.url = serve(Issuer)
    write_configuration()
    address = start_server(stack)
    check_tokens(address, start_upstream(stack) if UPSTREAM else None)

    Issuer.keys.append(rotated)
    token = sign(claims(), key="rotated")
    until("a new key is fetched", lambda: who(address, token) != 401)
    run(COPEPOD, "revoke", "--user", "id:ada@example.org")
    assert who(address, token) == 401

    token = sign(claims("cel"))
    assert who(address, token) != 401
    with open("auth.yaml", "w") as file:
        json.dump(configuration() | {"jwt": []}, file)
    until("the issuer is no longer trusted", lambda: who(address, token) == 401)


if __name__ == "__main__":
    in_own_network(main)
