"""The password file and the ACL file of mosquitto, as they are."""

import os
import subprocess

import pytest
from mqtt_node import node, puback, user_entry  # noqa: F401

import rawamqp

PASSWORDS = {"six": "pw6", "seven": "pw7", "new": "pw21", "argon": "pwa"}
PASSWORD_FILE = """
# By mosquitto_passwd 2.0.11, with -H sha512 and without.
six:$6$1Usg0a5z6nHchrBx$TNq+fyjrTz/zs9gneNDqms2qedAIDNVNMr7QAjjt+8xFX0nGTKbSLdEXdu5TeL868M2RtZDaxj6slSinwMglbg==
seven:$7$101$e3vkNqaSABeDYdLw$LFdKrhkYQtFmvc+6UJTQVwvd5Dpr2eRLukBift4rUHu/hNdrhi+fEnFsYEQu2QRLy2XXw4zNzEkaoLvK3UZD5w==
# By that of 2.1.
new:$7$1000$wGZPyIjC4CnxrswA2RB3NAem1QxDePZBKGmaZUlSjvPvTEoH/hpXLs2q+JNJ5EIzbYOk8Ks44OuhsVsoi9ORtA==\
$u7Hcn4pL3N2ARXCIqkJ3XCxOqjstl10yAVcBQAN5EnVbVOqYkOahQ+6yPFMBDrj4M6LjqdI2lwK2rDf12I36hA==
# By libargon2 with the costs of 2.1, whose Debian build cannot make one.
argon:$argon2id$v=19$m=47104,t=1,p=1\
$0/5FqPofBeXU+nIKB6Oh2LrBOYBMFmzMhm10Y7UNbfSKCg1CKnaNDfi+t+vswI5zQFQkmLN0DE7NMAIOqK+b/g\
$P5ZoYryJxtHFdzzm4jSQZgYejT5tVA7/H57ZNQwte59BEBD9s+KJanjEqj00FLSm0w2YRIyRExtFS87fSTqQDg
"""
ACL_FILE = """
topic write lobby
# A comment.
user six
topic plant/#
topic deny plant/valve
topic read log
  topic write with a space\r
topic %c
user seven
pattern write state/%u/%c
"""


@pytest.fixture
def menzil(node, tmp_path):
    (tmp_path / "passwords").write_text(PASSWORD_FILE)
    (tmp_path / "acl").write_text(ACL_FILE)
    return node(user_entry("ada", "--mqtt-only"), mqtt_password_file=tmp_path / "passwords",
                mqtt_acl_file=tmp_path / "acl")


def test_every_kind_of_hash_takes_its_password_and_over_mqtt_only(menzil):
    for user, password in {**PASSWORDS, "ada": "pw"}.items():
        assert [menzil.knock(user=user, password=one).reason for one in (password, password + "x")] == [0, 0x86], user
        with pytest.raises(rawamqp.ConnectionClosed, match="403"):
            menzil.amqp(user=user, password=password)


def test_each_line_of_the_acl_is_for_whom_mosquitto_means_it(menzil, tmp_path):
    topics = ["lobby", "plant/a", "plant/valve", "log", "with a space", "%c", "c", "state/six/c", "state/seven/c"]
    for user, allowed in ((None, ["lobby"]), ("seven", ["state/seven/c"]),
                          ("six", ["plant/a", "with a space", "%c", "state/six/c"])):
        client = menzil.mqtt("c", 5, user=user, password=PASSWORDS.get(user))
        assert [topic for topic in topics if puback(client, topic) != 0x87] == allowed
    assert client.subscribe(("log", 0), ("plant/+", 0), ("plant/valve", 0), ("state/#", 0)) == [0, 0, 0x87, 0x87]
    (tmp_path / "acl").write_text("")
    menzil.reload()
    assert puback(client, "plant/a") == 0x87, "an empty file allows nothing"


def test_a_mistake_is_named_by_its_line_and_nothing_starts(menzil, tmp_path):
    for setting, line, advice in (("acl", "topic raed a", "readwrite or deny"), ("acl", "topic a/#/b", "not a valid topic filter"),
                                  ("acl", "group a", "user NAME")):
        (tmp_path / "bad").write_text(f"\n{line}\n")
        command = ["env", f"MENZIL_MQTT_{setting.upper()}_FILE={tmp_path}/bad", os.environ["INTEROP_BINARY"], "server",
                   "--data-dir", tmp_path / "data", "--amqp", "off", "--mqtt", "off", "--http", "off", "--metrics", "off"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert done.returncode == 1 and "bad:2: " in done.stderr and advice in done.stderr, done.stderr
        assert not (tmp_path / "data").exists()
