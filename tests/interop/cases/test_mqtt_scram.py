"""Enhanced authentication (MQTT 5.0 §4.12) by SCRAM-SHA-256 (RFC 5802, RFC 7677)."""

import base64
import hashlib
import hmac

import pytest
from mqtt_node import node, puback, user_entry  # noqa: F401

import rawmqtt

METHOD, DATA, CONTINUE, AGAIN = 0x15, 0x16, 0x18, 0x19


def saying(data, method="SCRAM-SHA-256"):
    return rawmqtt.prop(METHOD, method, "t") + rawmqtt.prop(DATA, data, "t")


def data_of(raw):
    return rawmqtt.properties_of(rawmqtt.split_properties(raw)[0])[DATA][0].decode()


def prove(client, user, password):
    """Answers the challenge. Returns the salt, and the last word of a server that knows the password."""
    body = client.expect(rawmqtt.AUTH)
    assert body[0] == CONTINUE
    challenge = data_of(body[1:])
    told = dict(field.split("=", 1) for field in challenge.split(","))
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(told["s"]), int(told["i"]))
    own_key, servers_key = (hmac.digest(salted, whose, "sha256") for whose in (b"Client Key", b"Server Key"))
    last = f"c=biws,r={told['r']}"
    said = f"n={user},r=nonce,{challenge},{last}".encode()
    proof = bytes(a ^ b for a, b in zip(own_key, hmac.digest(hashlib.sha256(own_key).digest(), said, "sha256")))
    client.send(0xF0, bytes([CONTINUE]) + client.properties(saying(f"{last},p={base64.b64encode(proof).decode()}")))
    return told["s"], "v=" + base64.b64encode(hmac.digest(servers_key, said, "sha256")).decode()


def log_in(menzil, name, password, **options):
    client = rawmqtt.Client(*menzil.address(), 5)
    client.send_connect("c", properties=saying(f"n,,n={name},r=nonce"), **options)
    return client, *prove(client, name, password), client.connack()


def renew(client, user, password):
    client.send(0xF0, bytes([AGAIN]) + client.properties(saying(f"n,,n={user},r=nonce")))
    return prove(client, user, password)[1]


@pytest.fixture
def menzil(node):
    return node('mqtt_topics = [{ filter = "{username}", access = "write" }]\n'
                + user_entry("ada", "--scram") + user_entry("bob", "--scram") + user_entry("plain"))


def test_both_sides_prove_themselves_and_do_so_again(menzil):
    client, _, signature, answer = log_in(menzil, "ada", "pw", user="bob")
    assert (answer.reason, data_of(answer.properties)) == (0, signature)
    signature = renew(client, "ada", "pw")
    body = client.expect(rawmqtt.AUTH)
    assert (body[0], data_of(body[1:])) == (0, signature)
    assert (puback(client, "ada"), puback(client, "bob")) == (0x10, 0x87), "it is who it proved, not who CONNECT named"
    for user, password in (("ada", "wrong"), ("bob", "pw")):
        client = log_in(menzil, "ada", "pw")[0]
        renew(client, user, password)
        assert client.closed() == 0x87


def test_wrong_passwords_and_unknown_users_are_refused_alike(menzil):
    for user, password in (("ada", "wrong"), ("plain", "pw"), ("guest", "guest"), ("nobody", "pw")):
        _, salt, _, answer = log_in(menzil, user, password)
        assert answer.reason == 0x86
    menzil.crash()
    assert log_in(menzil, "nobody", "pw")[1] == salt, "a salt that changed would give away that nobody has it"
    assert menzil.knock(properties=saying("garbage")).reason == 0x86
    assert menzil.knock(properties=saying("n,,n=ada,r=nonce", "SCRAM-SHA-1")).reason == 0x8C
