"""Logins by token. OpenSSL signs, so that nothing is shared with what verifies."""

import base64
import concurrent.futures
import hmac
import json
import time

import pytest
from mqtt_fixtures import durable
from mqtt_node import node, puback, user_entry  # noqa: F401
from tls_fixtures import api_over, complaint, logs_in, may, openssl, pki, until  # noqa: F401
from web_service import web_service

import rawamqp
import rawmqtt
from management import path

EVERYTHING = "mq.configure:*/* mq.write:*/* mq.read:*/*"
SHARED = b"s" * 64
KINDS = {"rsa": "RSA", "p256": "EC -pkeyopt group:P-256", "p384": "EC -pkeyopt group:P-384", "ed": "ED25519"}
KEY_OF = {f"{family}{bits}": "rsa" for family in ("RS", "PS") for bits in (256, 384, 512)}
KEY_OF |= {"ES256": "p256", "ES384": "p384", "EdDSA": "ed"}
HEAD = 'auth_backends = ["oauth2", "internal"]\n[oauth2]\nresource_server_id = "mq"\n'


def encoded(raw):
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


class Issuer:
    def __init__(self, folder):
        self.folder = folder
        for kid, kind in KINDS.items():
            openssl(*f"genpkey -algorithm {kind} -out {kid}.key".split(), cwd=folder)
            openssl(*f"pkey -in {kid}.key -pubout -out {kid}".split(), cwd=folder)
        (folder / "shared").write_text(json.dumps(self.jwk("shared")))
        self.settings = HEAD + "".join(f'signing_keys.{kid} = "{folder / kid}"\n' for kid in [*KINDS, "shared"])

    def jwk(self, kid):
        if kid == "shared":
            return {"kid": kid, "kty": "oct", "k": encoded(SHARED)}
        der = base64.b64decode((self.folder / kid).read_text().split("-----")[2])
        return {"kid": kid} | {
            "rsa": {"kty": "RSA", "n": encoded(der[-261:-5]), "e": "AQAB"},
            "p256": {"kty": "EC", "crv": "P-256", "x": encoded(der[-64:-32]), "y": encoded(der[-32:])},
            "p384": {"kty": "EC", "crv": "P-384", "x": encoded(der[-96:-48]), "y": encoded(der[-48:])},
            "ed": {"kty": "OKP", "crv": "Ed25519", "x": encoded(der[-32:])},
        }[kid]

    def token(self, alg="HS256", header=(), secret=SHARED, **claims):
        """What is None is left out."""
        parts = [{"alg": alg, "kid": KEY_OF.get(alg, "shared"), **dict(header)},
                 {"sub": "alice", "aud": "mq", "exp": int(time.time()) + 3600, "scope": EVERYTHING, **claims}]
        text = ".".join(encoded(json.dumps({k: v for k, v in part.items() if v is not None}).encode()) for part in parts)
        return f"{text}.{encoded(self.signature(alg, text.encode(), secret))}"

    def signature(self, alg, text, secret):
        if alg not in KEY_OF:
            return b"" if alg == "none" else hmac.digest(secret, text, f"sha{alg[2:]}")
        (self.folder / "input").write_bytes(text)
        how = "" if alg == "EdDSA" else f"-digest sha{alg[2:]}"
        if alg.startswith("PS"):
            how += " -pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:digest"
        raw = openssl(*f"pkeyutl -sign -rawin -in input -inkey {KEY_OF[alg]}.key {how}".split(), cwd=self.folder)
        if not alg.startswith("ES"):
            return raw
        numbers = raw[4:4 + raw[3]], raw[6 + raw[3]:]
        return b"".join(int.from_bytes(number, "big").to_bytes(int(alg[2:]) // 8, "big") for number in numbers)


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


def bearer(broker, token, target="whoami"):
    return api_over(broker, "http").request("GET", target, headers={"Authorization": f"Bearer {token}"})


def test_every_algorithm_and_no_other_claims_than_were_signed(node, issuer):
    broker = node(issuer.settings + 'default_key = "shared"')
    for alg in [*KEY_OF, "HS256", "HS384", "HS512"]:
        token = issuer.token(alg)
        assert logs_in(broker, user="", password=token), alg
        forged = token.replace(token.split(".")[1], issuer.token(sub="root").split(".")[1])
        assert not logs_in(broker, user="", password=forged), alg
    assert logs_in(broker, password=issuer.token(header={"kid": None}))
    assert logs_in(broker), "the next of the chain"


def test_what_is_wrong_with_a_token_is_logged_and_the_token_is_not(node, issuer):
    broker = node(issuer.settings + 'issuer = "us"\nalgorithms = ["HS256", "RS256"]')
    for flaw, said in [
        ({"exp": time.time() - 1}, "has expired"), ({"exp": None}, "no exp"), ({"exp": "9999999999"}, "no exp"),
        ({"exp": 1e300}, "no exp"), ({"nbf": time.time() + 900}, "nbf"), ({"aud": "mq2"}, "aud"), ({"aud": None}, "aud"),
        ({"iss": "them"}, "iss does not match"), ({"iss": None}, "iss does not match"), ({"sub": None}, "no sub"), ({"sub": "x" * 256}, "no sub"),
        ({"alg": "none"}, "alg is"), ({"alg": "ES256"}, "alg is"), ({"header": {"crit": ["b64"]}}, "crit"),
        ({"header": {"kid": "other"}}, "no signing key"), ({"header": {"kid": None}}, "no signing key"),
        ({"header": {"kid": "rsa"}, "secret": (issuer.folder / "rsa").read_bytes()}, "signature"),
    ]:
        before = len(broker.logged())
        assert not logs_in(broker, user="", password=issuer.token(**{"iss": "us", **flaw})), flaw
        until(lambda: said in broker.logged()[before:])
    assert logs_in(broker, user="", password=issuer.token(iss="us", aud=["other", "mq"]))
    assert "eyJ" not in broker.logged()


def test_another_issuer_is_logged_with_both_values_unless_the_check_is_off(node, issuer):
    settings, token = issuer.settings + 'issuer = "https://login.test/t/v2.0"\n', issuer.token(iss="https://sts.test/t/")
    broker = node(settings)
    assert not logs_in(broker, user="", password=token)
    assert "found=https://sts.test/t/ expected=https://login.test/t/v2.0" in broker.logged()
    assert not logs_in(broker, user="", password=issuer.token("none", header={"alg": "ES512"}))
    until(lambda: "ES512, which is not supported" in broker.logged())
    assert logs_in(node(settings + "verify_iss = false"), user="", password=token)


def test_scopes_of_keycloak_and_of_a_map(node, issuer):
    broker = node(issuer.settings + 'additional_scopes_keys = ["cx"]')
    permissions = [{"scopes": ["mq.tag:management"]}, {"rsid": "none"}, {"scopes": ["mq.tag:a", "tag:b"]}]
    for claims, tags in [
        ({"authorization": {"permissions": permissions}}, {"management", "a"}),
        ({"cx": {"mq": ["tag:management", "mq.tag:a"], "other": ["tag:b", "mq.tag:c"]}}, {"management", "a"}),
        ({"cx": {"mq": "tag:management tag:b"}}, {"management", "b"}),
    ]:
        assert set(bearer(broker, issuer.token(**claims)).json["tags"]) == tags


def test_initial_frame_max_admits_a_large_token(node, issuer):
    token = issuer.token(groups=[f"{number:036}" for number in range(200)])
    with pytest.raises((rawamqp.ConnectionClosed, rawamqp.Closed, ConnectionError)):
        node(issuer.settings).amqp(password=token)
    assert logs_in(node(issuer.settings, initial_frame_max="16 KiB"), password=token)


def test_key_files_in_any_encoding(node, issuer, tmp_path):
    texts = {"spki": (issuer.folder / "rsa").read_text(), "jwk": json.dumps(issuer.jwk("rsa"), indent=1),
             "pkcs1": openssl("rsa", "-in", issuer.folder / "rsa.key", "-RSAPublicKey_out").decode()}
    for kind, text in texts.items():
        for encoding, ending in ("utf-8", "\n"), ("utf-8-sig", " \r\n"), ("utf-16", "\r\n"), ("utf-16-be", "\r"):
            (tmp_path / f"{kind}-{encoding}").write_bytes(text.replace("\n", ending).encode(encoding))
    files = list(tmp_path.iterdir())
    broker = node(HEAD + "".join(f'signing_keys.{file.name} = "{file}"\n' for file in files))
    for file in files:
        assert logs_in(broker, user="", password=issuer.token("RS256", header={"kid": file.name})), file.name


def test_scopes_are_rights(node, issuer):
    broker = node(issuer.settings, virtual_hosts="/,other")
    token = issuer.token(team="x*", scope=["mq.configure:%2F/a*b*b", "mq.configure:%2f/{vhost}{team}", "configure:*/*",
                                           "mq.configure:*/{unknown}*", "mq.configure:*", "mq.configure:%2F/%2A",
                                           "mq.write:%2F/*/news.{sub}", "mq.read:%2F/amq.topic/news.*"])
    with broker.amqp(password=token) as conn:
        names = ["abb", "a-b-bb", "ab", "abba", "xabb", "/x*", "/xy", "*"]
        assert [name for name in names if may(conn, "queue.declare", queue=name, durable=True)] == \
            ["abb", "a-b-bb", "/x*", "*"]
        assert may(conn, "queue.bind", queue="abb", exchange="amq.topic", routing_key="news.#")
        assert not may(conn, "queue.bind", queue="abb", exchange="amq.topic", routing_key="#")
        assert not may(conn, "basic.consume", queue="abb")
    with pytest.raises(rawamqp.ConnectionClosed, match="530"):
        broker.amqp(password=token, vhost="other")
    client = broker.mqtt("c", 5, user="any", password=token)
    assert [puback(client, topic) for topic in ("news/alice", "news/bob")] == [0, 0x87]


def test_no_name_becomes_a_wildcard_of_a_topic(node, issuer):
    broker = node(issuer.settings)
    for name in "bob", "*", "#":
        broker.api().put(path("vhosts", name))
        for word in "{sub}", "{vhost}":
            token = issuer.token(sub=name, scope=f"mq.configure:*/q mq.write:*/q mq.read:*/amq.topic/of.{word}.*")
            with broker.amqp(password=token, vhost=name) as conn:
                assert may(conn, "queue.declare", queue="q", durable=True)
                assert may(conn, "queue.bind", queue="q", exchange="amq.topic", routing_key=f"of.{name}.#") == (name == "bob")


def test_names_tags_and_aliases_over_http(node, issuer):
    broker = node(issuer.settings + 'preferred_username_claims = ["email"]\n'
                  'additional_scopes_keys = ["realm.roles"]\nscope_aliases.ops = ["mq.tag:monitoring"]')
    said = bearer(broker, issuer.token(email="a@b", realm={"roles": ["ops"]})).json
    assert (said["name"], said["tags"]) == ("a@b", ["monitoring"])
    for token in issuer.token(realm={"roles": ["not ops"]}), issuer.token(scope="ops", exp=1), "a.b.c":
        assert bearer(broker, token).status == 401
    assert 0 < broker.api().post("login", {"username": "", "password": issuer.token(scope="ops")})["expires_in"] <= 3600


def test_a_token_that_may_not_read_neither_gets_nor_harms_a_backlog(node, issuer):
    broker, guest = node(issuer.settings), {"user": "guest", "password": "guest"}
    weak = {"user": "any", "password": issuer.token(sub="guest", scope="mq.write:*/*")}
    owner = broker.mqtt("c", **guest, **durable(5))
    owner.subscribe(("t", 1))
    owner.disconnect()
    broker.mqtt("s").publish("t", b"private", 1)
    assert broker.knock("c", **weak, **durable(5)).reason == 0x87
    assert broker.mqtt("c", **guest, **durable(5)).message().payload == b"private"
    broker.mqtt("c", present=False, **weak, **durable(5) | {"clean": True})
    broker.mqtt("c", present=True, **weak, **durable(5)).silence()


def test_rights_may_be_the_nodes_own(node, issuer):
    broker = node(issuer.settings + user_entry("alice"), auth_backends="oauth2+internal")
    assert logs_in(broker, password=issuer.token(scope=None))
    assert not logs_in(broker, password=issuer.token(sub="bob"))
    assert not logs_in(broker, user="alice", password="pw")


def test_connections_end_with_their_token_unless_it_is_renewed(node, issuer):
    broker = node(issuer.settings)
    token = issuer.token(exp=time.time() + 4)
    renewed, left = broker.amqp(password=token), broker.amqp(password=token)
    client = broker.mqtt("c", 5, user="any", password=token)
    renewed.call(0, "connection.update-secret", new_secret=issuer.token())
    left.expect_connection_close(timeout=60)
    assert client.expect(rawmqtt.DISCONNECT)[0] == 0xA0
    assert may(renewed, "queue.declare", queue="q", durable=True)
    renewed.close()
    left.abort()
    client.abort()


def test_a_new_secret_brings_its_own_rights_and_no_other_user(node, issuer):
    broker = node(issuer.settings)
    with broker.amqp(password=issuer.token()) as conn:
        channel = conn.channel()
        conn.call(channel, "queue.declare", queue="q", durable=True)
        conn.call(channel, "basic.consume", queue="q")
        conn.call(0, "connection.update-secret", new_secret=issuer.token(scope="mq.write:*/*"))
        assert not may(conn, "queue.delete", queue="q")
        conn.expect(channel, "basic.cancel")
    for claims in {"sub": "bob"}, {"exp": 1}, {"scope": "mq.read:other/*"}:
        conn = broker.amqp(password=issuer.token())
        conn.send(0, "connection.update-secret", new_secret=issuer.token(**claims))
        conn.expect_connection_close(530)
        conn.abort()


def test_published_keys_are_discovered_rotated_and_seldom_asked_for(node, pki, issuer):
    published, fetches = [*KINDS, "shared"], []

    def answer(path, _):
        if path == "/.well-known/openid-configuration":
            return json.dumps({"jwks_uri": f"{url}/keys"})
        fetches.append(path)
        return json.dumps({"keys": [{"kty": "new"}, *map(issuer.jwk, published)]}) if published else (500, "")

    def passes(alg, refusal=403):
        return logs_in(broker, refusal, user="", password=issuer.token(alg, iss=url))

    with web_service(pki, answer) as url:
        broker = node(f'{HEAD}issuer = "{url}"')
        assert not passes("RS256", 320) and "UnknownIssuer" in broker.logged()
        broker = node(f'{HEAD}issuer = "{url}"', auth_ca=pki.ca)
        published.remove("ed")
        assert all(map(passes, ["RS256", "ES256", "ES384"])) and len(fetches) == 1
        published[0] = "ed"
        assert passes("EdDSA")
        assert not passes("RS256"), "its key was withdrawn"
        assert not passes("HS256"), "a published secret is not used"
        published.clear()
        with concurrent.futures.ThreadPoolExecutor(30) as pool:
            # While the issuer fails, an unknown key may be a new one.
            assert not any(pool.map(passes, ["RS256"] + ["HS256"] * 29, [320] * 30))
        assert len(fetches) < 10
        assert passes("ES256"), "the last keys hold while the issuer fails"


def test_a_key_that_is_published_during_a_fetch_is_waited_for(node, pki, issuer):
    old, new, fetches = issuer.token("ES256"), issuer.token("EdDSA"), []

    def answer(*_):
        kids = ["p256", "ed"] if fetches else ["p256"]
        fetches.append(kids)
        time.sleep(0.3)
        return json.dumps({"keys": [*map(issuer.jwk, kids)]})

    with web_service(pki, answer) as url, concurrent.futures.ThreadPoolExecutor() as pool:
        broker = node(f'{HEAD}jwks_uri = "{url}"', auth_ca=pki.ca)
        first = pool.submit(logs_in, broker, password=old)
        until(lambda: fetches)
        assert logs_in(broker, password=new) and first.result()


def test_wrong_settings_are_named(issuer, tmp_path):
    for settings, said in [
        ('auth_backends = ["oauth2"]', "resource_server_id"), ('auth_backends = ["pam"]', 'has "pam"'),
        (HEAD, "has no keys"), (HEAD + 'jwks_uri = "http://example.org/k"', "https://"), (HEAD + "jwks = 1", "oauth2.jwks:"),
        (HEAD + f'signing_keys.a = "{issuer.folder}/rsa.key"', "signing_keys.a"),
        (issuer.settings + 'algorithms = ["none"]', "oauth2.algorithms"),
        (issuer.settings + 'scope_aliases.a = ["mq.read"]', "scope_aliases"),
    ]:
        assert said in complaint(tmp_path, settings)
