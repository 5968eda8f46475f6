"""Secrets disappear from text, by value and by pattern, and the rest of the text stays."""

import base64
import gzip
from pathlib import Path

import pytest
from kubefort.pki import identity
from kubefort.redaction import sources
from kubefort.redaction.known import KnownValues
from kubefort.system import files

from tests.support import planted

PATTERNS = KnownValues((), patterns=True)
S = "hunter2x"


@pytest.mark.parametrize(
    "line",
    [
        f"dial https://bob:{S}@registry.example.com/v2",
        f"dial https://bob:p@{S}@registry.example.com/v2",
        f"GET /a?x=1&access_token={S}",
        f"next=%2Fa%3Fpassword%3D{S}",
        f"X-Amz-Signature={S}",
        f"run --password {S} --v=2",
        f"run --oidc-client-secret={S}",
        f'FLAG: --bind-password="two {S}"',
        f"curl -u bob:{S} https://a",
        f"docker run -e A={S} image",
        f"helm upgrade --set db.url={S}",
        f"Authorization: Custom {S}",
        f'headers={{"Authorization":["Negotiate {S}"]}}',
        f"sent Bearer {S}",
        f"jwt eyJhbGciOiJ9.{S}.c2ln",
        f"kfctl join a abcdef.{S}01234567",
        f'{{"auths":{{"r":{{"auth":"{S}"}}}}}}',
        f'msg="{{\\"password\\":\\"a {S}\\"}}"',
        f"    client-key-data: {S}",
        f"aws_secret_access_key = {S}",
        f"DATABASE_URL={S}",
        f"Environment=A={S}",
        f"&Container{{Env:[]EnvVar{{EnvVar{{Name:DB,Value:{S},ValueFrom:nil,}}",
        f'{{"env":[{{"name":"DB","value":"{S}"}}]}}',
        f"Env:[{{Name:DB Value:{S} ValueFrom:nil}}]",
        f"HTTPHeaders:[]HTTPHeader{{HTTPHeader{{Name:X-Key,Value:Token {S},}},}}",
        f'"ExecSync cmd from runtime service failed" cmd=["redis-cli","-a","{S}","ping"]',
        f"&Container{{Name:db,Command:[mysql -p{S}],Args:[],WorkingDir:,",
        f'{{"args":["--password","{S}"]}}',
        f"dial postgres://app:a/{S}@db:5432/x",
        f"open app:{S}@tcp(db:3306)/x",
        f"open app:{S}:a@{S}@tcp(db:3306)/x",
        f"open app:{S}@/x",
        f"https_proxy=bob:{S}@proxy:3128",
        f"https_proxy={S}@proxy:3128",
        f'parse "bob@example.com:/{S}#?@[fd00::1]:3128": invalid',
        f"dial :{S}@redis.service.consul",
        f"dial bob:{S}@db.service:5432",
        f"dial a:{S}@one,b:{S}@two",
        f"dial https://one:2379/a,b:{S}@two",
        f'dial bob:"a {S}"@db',
        f"dial postgres://app:a/b@{S}@db/x",
        f"GET https://a/b?via=http%3A%2F%2Fbob%3A{S}%40proxy",
        f"jdbc:oracle:thin:bob/{S}@db:1521",
        f"pull bob:{S}@registry/a:v1@sha256:{'3f' * 32}",
        f"GET https://a.blob.core.windows.net/b?sv=2020&sig={S}&se=1",
        f"POST https://hooks.slack.com/services/T0/B0/{S}",
        f"+      value: {S}",
        f"auth_pass {S}",
        f'{{"id": 1, "secret": "{S}"}}',
        f"AGE-SECRET-KEY-1{S}",
        f"key -----BEGIN EC PRIVATE KEY-----\\n{S}\\n-----END EC PRIVATE KEY-----",
        f"key -----BEGIN PRIVATE KEY----- {S} and the message is cut",
        f"-----BEGIN RSA PRIVATE KEY-----\n+ {S}\n+ abc\n-----END RSA PRIVATE KEY-----",
        f"{S}\n-----END PRIVATE KEY-----",
        f"blob QUJDREVGRkhJSktMTU5PUFFS{S}VVZXWFla==",
    ],
)
def test_secret_is_recognized_by_its_form(line: str) -> None:
    hidden = PATTERNS.text(f"before\n{line}\nafter").split("\n")
    assert S not in "".join(hidden)
    assert (hidden[0], hidden[-1], len(hidden)) == ("before", "after", line.count("\n") + 3)


USEFUL = [
    "failed to fetch token: connection refused",
    "--token-auth-file=/etc/kubernetes/tokens.csv --client-key=/etc/kubernetes/pki/a.key --anonymous-auth=false",
    "--authorization-mode=Node,RBAC --initial-cluster-token=abc-1 --enable-bootstrap-token-auth=true",
    'Get "https://10.0.0.1:6443/api/v1/namespaces/kube-system/pods?limit=500&timeout=10s": context deadline exceeded',
    f"pulled registry.k8s.io/kube-proxy@sha256:{'3f' * 32}",
    f"pulled pause:3.10@sha256:{'3f' * 32},registry:5000/a/b:v1.2@sha512:{'3f' * 64}",
    "0::/user.slice/user@0.service/init.scope unit:getty@tty1.service: 2: eth0@if7: git@example.com:a/b",
    "caller:k8s.io/client-go@v0.33.1/tools/cache/reflector.go:285",
    'GET https://10.0.0.1:6443/users/alice@example.com {"user":"alice@example.com"}',
    "invalid bearer token, service account token has expired",
    f"HEAD https://registry.example.com:5000/v2/a@sha256:{'3f' * 32}",
    "&Container{Name:db,Command:[],Args:[],WorkingDir:,",
    "IN=eth0 SRC=10.0.0.2 DST=10.0.0.1 DPT=7444",
    "-A KUBE-SERVICES -d 10.96.0.1/32 -j KUBE-SVC-NPX46M4PTMTKRN6Y",
    "feature gate ServiceAccountTokenNodeBindingValidation is enabled for audit.k8s.io/v1 at /var/lib/etcd",
    "level info, 4096 of 8589934592 bytes after 1m30s on 10.0.0.1:2379",
]


def test_useful_text_survives_the_patterns_and_ordinary_settings() -> None:
    flags = {"log-level": "info", "n": "4096", "quota-backend-bytes": "8589934592", "timeout": "1m30s"}
    flags |= {"data-dir": "/var/lib/etcd", "bind": "10.0.0.1:2379", "feature-gates": "A=true"}
    policy = "apiVersion: audit.k8s.io/v1\nrules:\n- namespaces: [kube-system]\n  resources:\n  - namespaces\n"
    settings = {"components": {"etcd": {"extraArgs": flags}}, "files": [{"content": policy}]}
    assert KnownValues(sources.in_settings(settings), patterns=True).lines(USEFUL) == USEFUL


@pytest.mark.parametrize("value", [b'a"b\\c d&e', planted.secret("a").encode(), bytes(range(200, 232))])
def test_known_value_is_hidden_in_each_encoding_and_at_each_line_break(value: bytes) -> None:
    known = KnownValues([value])
    for form in planted.forms(value):
        assert known.text(f"a [{form}] b").replace("=", "") == "a [(hidden)] b"
        for cut in range(4, len(form) - 7):
            assert known.lines([f"a [{form[:cut]}", f"{form[cut:]}] b"])[0] == "a [(hidden)"
            assert form[cut : cut + 4] not in known.lines([f"a [{form[:cut]}", f"{form[cut:]}] b"])[1]


def test_cut_value_is_hidden_but_cannot_be_guessed_by_character() -> None:
    value = "q7Zr0pXw9LmK2vBn4Tc8Hs6Jd1Fg3Ya5"
    known = KnownValues([value.encode()])
    assert known.text(f"bad value {value[:15]}...") == "bad value (hidden)..."
    assert known.text(value[1:13]) == value[1:13]


def test_files_of_a_host_yield_their_secrets(tmp_path: Path) -> None:
    key, login = identity.new_key(), base64.b64encode(b"bob:swordfish").decode()
    manifest = b'{"kind":"Secret","data":{"a":"%s"}}\n' % base64.b64encode(b"inmanifest")
    contents: dict[str, str | bytes] = {
        "etc/kubernetes/admin.conf": f"server: https://a\nclient-key-data: {base64.b64encode(key.encode()).decode()}",
        "etc/kubefort/vip.json": f'{{"interface": "enp0s31f6", "secret": "{b"0123456789abcdefgh".hex()}"}}',
        "etc/kubefort/proxy.env": "HTTP_PROXY=http://bob:open%20sesame@proxy\n",
        "var/lib/kubelet/config.json": f'{{"auth": "{login}"}}',
        "var/lib/kubefort/secrets/file-1": "tiger\n",
        "var/lib/kubefort/spec.json": '{"cluster": {"extraArgs": {"a": "dam4ged-spec"',
        "var/lib/kubefort/coordinator/secrets/file-2": "db:\n  password: correcthorse\n  image: quay.io/a/b\n",
        "var/lib/kubefort/coordinator/secrets/file-3": gzip.compress(manifest),
    }
    for name, content in contents.items():
        files.write(tmp_path / name, content)
    known = KnownValues(sources.of_host(tmp_path))
    words = ["0123456789abcdefgh", "open sesame", "swordfish", "tiger", "dam4ged-spec", "correcthorse", "inmanifest"]
    assert {known.text(each) for each in (*words, key.splitlines()[2])} == {"(hidden)"}
    assert known.text("enp0s31f6 https://a quay.io/a/b") == "enp0s31f6 https://a quay.io/a/b"


@pytest.mark.parametrize(
    "unit",
    ["a", "A", "A_", "--", "token=", '\\"', "://a@", "-----BEGIN PRIVATE KEY-----", " ", "1.", "://a:", "{Name:"],
)
def test_hostile_line_does_not_stall_the_patterns(unit: str) -> None:
    line = unit * (50_000 // len(unit))
    assert len(PATTERNS.lines([line])) == 1  # a quadratic pattern runs into the test's time limit


@pytest.mark.parametrize("unit", ["a:", "@", "a:b@", "%40", ":'", "proxy=", "://[", "://a/,", "a:b@sha256:"])
def test_hostile_login_does_not_stall_the_patterns(unit: str) -> None:
    assert PATTERNS.text(unit * (200_000 // len(unit)) + f"@ bob:{S}@db").endswith(" bob:(hidden)@db")
