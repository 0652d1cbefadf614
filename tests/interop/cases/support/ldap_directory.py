"""Debian's slapd with a small directory, and the logins that Menzil and RabbitMQ must both give the same result."""

import contextlib
import socket
import subprocess

import pytest

import install
from support.polling import until


def account(uid, parent="o=acme"):
    return f"dn: uid={uid},{parent}\nobjectClass: account\nobjectClass: simpleSecurityObject\nuserPassword: secret\n"


def group(name, *members):
    return f"dn: cn={name},o=acme\nobjectClass: groupOfNames\n" + "".join(f"member: {one},o=acme\n" for one in members)


# As in Active Directory, the name that a user binds with (in ou=logins) is not the DN that groups list.
ENTRIES = "\n".join([
    "dn: o=acme\nobjectClass: organization\n",
    *(account(uid) for uid in ["alice", "bob", "guest", r"doe\, j (x)"]),
    *(f"dn: ou={unit},o=acme\nobjectClass: organizationalUnit\n" for unit in ["logins", "people"]),
    *(account(uid, "ou=logins,o=acme") for uid in ["carol", "dave", "erin", "frank"]),
    *(account(f"p-{uid}", "ou=people,o=acme") + f"host: {uid}@corp.example\n" for uid in ["carol", "dave", "erin"]),
    group("ops", "uid=alice", "uid=p-carol,ou=people"),
    group("staff", "cn=team"),
    group("team", "cn=interns", "uid=p-carol,ou=people"),
    group("interns", "uid=p-dave,ou=people", "cn=team"),
    group("level0", "uid=p-erin,ou=people"),
    *(group(f"level{level}", f"cn=level{level - 1}") for level in range(1, 10)),
])
# The keys of Menzil's [ldap] and of RabbitMQ's auth_ldap.
LOOKUP = {"user_bind_pattern": "uid=${ad_user},ou=logins,o=acme", "user_dn_pattern": "${ad_user}@corp.example",
          "dn_lookup_base": "ou=people,o=acme", "dn_lookup_attribute": "host", "group_lookup_base": "o=acme"}
TAG_OF_GROUP = {"cn=ops,o=acme": "monitoring", "cn=staff,o=acme": "policymaker", "cn=gone,o=acme": "administrator"}
REFERRED_GROUP = "cn=admins,o=elsewhere"


def tags(api, user, password="secret"):
    """None if the login is refused."""
    reply = api.as_user(user, password).request("GET", "whoami")
    assert reply.status in (200, 401), reply
    return set(reply.json["tags"]) if reply.status == 200 else None


def assert_logins(api):
    """Every user has the tag `management`."""
    assert tags(api, r"CORP\carol") == {"management", "monitoring", "policymaker"}
    assert tags(api, r"CORP\dave") == {"management", "policymaker"}, "through two groups that contain each other"
    assert tags(api, r"CORP\erin") == {"management"}
    assert tags(api, r"CORP\frank") == {"management"}, "he can bind, but the lookup finds no entry"
    assert tags(api, r"CORP\carol", "wrong") is None
    assert tags(api, r"CORP\carol", "") is None
    assert tags(api, r"CORP\nobody") is None


@contextlib.contextmanager
def serve(folder, tls, anonymous="auth"):
    """Its URLs, without TLS and with. It takes a name with an empty password, as Active Directory does.

    `tls` has the TLS directives of slapd.conf, and `anonymous` is the access of clients that have not bound."""
    try:
        # The installed libldap can be older than the server needs.
        root = install.unpacked("slapd", "libldap-2.5-0", "libltdl7", "libwrap0")
    except install.Missing as missing:
        pytest.skip(str(missing))
    libraries = ":".join(map(str, root.glob("usr/lib/*-linux-*")))
    program = ["env", f"LD_LIBRARY_PATH={libraries}", root / "usr/sbin/slapd"]
    (folder / "entries").mkdir()
    (folder / "slapd.conf").write_text(
        f"include {root}/etc/ldap/schema/core.schema\ninclude {root}/etc/ldap/schema/cosine.schema\n{tls}"
        "referral ldap://127.0.0.1:1\n"
        f"allow bind_anon_dn\ndatabase ldif\nsuffix o=acme\ndirectory {folder}/entries\n"
        f"access to * by users read by anonymous {anonymous}\n")
    subprocess.run([*program, "-T", "add", "-f", folder / "slapd.conf"], input=ENTRIES, text=True, check=True)
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        urls = f"ldap://127.0.0.1:{one.getsockname()[1]}", f"ldaps://127.0.0.1:{other.getsockname()[1]}"
        last = other.getsockname()

    def listens():
        with socket.socket() as sock:
            return sock.connect_ex(last) == 0

    with subprocess.Popen([*program, "-d", "0", "-f", folder / "slapd.conf", "-h", " ".join(urls)]) as process:
        try:
            until(listens)
            yield urls
        finally:
            process.kill()


def server_certificate(folder):
    return f"TLSCertificateFile {folder}/server.pem\nTLSCertificateKeyFile {folder}/server.key\n"
