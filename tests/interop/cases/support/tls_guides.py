"""Certificates as the guides of mosquitto and RabbitMQ make them, for tests of Menzil and of those brokers."""

import shutil
import socket
import ssl

import rawamqp
import rawmqtt
from tls_fixtures import openssl

PASSPHRASE = "open-sesame"
VERSIONS = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]
# A subject on which RabbitMQ and RFC 4514 libraries differ, and the user name that RabbitMQ derives from it.
SUBJECT = "/L=München/postalCode=80331/GN=Ada/O=a~b, Inc./CN=ada"
RABBITMQ_NAME = r"CN=ada,O=a\7Eb\, Inc.,GIVENNAME=Ada,2.5.4.17=80331,L=M\C3\BCnchen"


def run(folder, *commands):
    for command in commands:
        openssl(*command.split(), cwd=folder)


def mosquitto_tls(folder):
    """mosquitto-tls(7), with options in place of its prompts. OpenSSL 3.0 issues version 1 certificates."""
    secret = f"pass:{PASSPHRASE}"
    run(folder, f"req -new -x509 -days 30 -extensions v3_ca -keyout ca.key -out ca.crt -subj /CN=ca -passout {secret}")
    for role, name in ("server", "localhost"), ("client", "device"):
        run(folder, f"genrsa -des3 -out {role}.key -passout {secret} 2048",
            f"req -out {role}.csr -key {role}.key -new -subj /CN={name} -passin {secret}",
            f"x509 -req -in {role}.csr -CA ca.crt -CAkey ca.key -CAcreateserial -out {role}.crt -days 30 "
            f"-passin {secret}")


def with_openssl_ca(folder, new_key, of_authority, of_both, of_server):
    leaf = f"basicConstraints=CA:false\nkeyUsage=digitalSignature,keyEncipherment\n{of_both}"
    (folder / "index").touch()
    (folder / "serial").write_text("01\n")
    (folder / "openssl.cnf").write_text(
        "[ca]\ndefault_ca=ca\ncertificate=ca.crt\nprivate_key=ca.key\ndatabase=index\nserial=serial\nnew_certs_dir=.\n"
        "default_days=365\ndefault_md=sha256\npolicy=policy\n[policy]\ncommonName=supplied\norganizationName=optional\n"
        "[req]\ndistinguished_name=policy\nx509_extensions=root\n"
        f"[root]\nkeyUsage=keyCertSign,cRLSign\n{of_authority}\n"
        f"[server]\n{leaf}\nextendedKeyUsage=serverAuth\n{of_server}\n[client]\n{leaf}\nextendedKeyUsage=clientAuth\n")
    run(folder, f"req -x509 -config openssl.cnf -newkey rsa:2048 -days 365 -keyout ca.key -out ca.crt -nodes "
                f"-subj /CN={folder.name}/")
    for role, name in ("server", "localhost"), ("client", "device"):
        run(folder, new_key.format(f"{role}.key"),
            f"req -new -key {role}.key -out {role}.csr -subj /CN={name}/O={role}/ -passin pass:{PASSPHRASE}",
            f"ca -config openssl.cnf -in {role}.csr -out {role}.crt -notext -batch -extensions {role}")


def rabbitmq_rsa(folder):
    """The manual steps of RabbitMQ's TLS guide."""
    with_openssl_ca(folder, "genrsa -out {} 2048", "basicConstraints=CA:true", "", "")


def rabbitmq_ec(folder):
    """The same with the guide's command for elliptic curves, which writes parameters before the key."""
    with_openssl_ca(folder, "ecparam -out {} -genkey -name prime256v1", "basicConstraints=CA:true", "", "")


def tls_gen(folder):
    """The extensions of tls-gen's basic profile, with encrypted keys."""
    identifiers = "subjectKeyIdentifier=hash\nauthorityKeyIdentifier=keyid,issuer"
    with_openssl_ca(folder, f"genpkey -algorithm RSA -aes256 -pass pass:{PASSPHRASE} -out {{}}",
                    f"basicConstraints=critical,CA:true\n{identifiers}", "subjectAltName=DNS:localhost", identifiers)


RECIPES = [mosquitto_tls, rabbitmq_rsa, rabbitmq_ec, tls_gen]


def make(recipe, parent):
    """A directory with ca.crt, server.crt, server.key, client.crt and client.key."""
    folder = parent / recipe.__name__
    folder.mkdir()
    recipe(folder)
    return folder


def install_server_files(source, target):
    for name in "ca.crt", "server.crt", "server.key":
        shutil.copy(source / name, target)


def secured(address, folder, version=ssl.TLSVersion.TLSv1_3, client="client"):
    """A connection that has verified the server and presented that client certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.maximum_version = version
    context.load_verify_locations(folder / "ca.crt")
    context.load_cert_chain(folder / f"{client}.crt", folder / f"{client}.key", PASSPHRASE)
    return context.wrap_socket(socket.create_connection(address, 60), server_hostname="localhost")


def issue_unusual_subject(folder):
    """Adds the client `unusual`, with SUBJECT."""
    openssl(*"req -x509 -utf8 -key client.key -CA ca.crt -CAkey ca.key -out unusual.crt".split(), "-subj", SUBJECT,
            "-config", "/dev/null", "-addext", "basicConstraints=CA:false", "-passin", f"pass:{PASSPHRASE}", cwd=folder)
    shutil.copy(folder / "client.key", folder / "unusual.key")


def assert_amqp_login(address, folder, client="client"):
    for version in VERSIONS:
        sock = secured(address, folder, version, client)
        rawamqp.Conn.open(rawamqp.Target(*address), sock=sock, mechanism="EXTERNAL", response=b"").close()


def assert_device_uses_its_topics(address, folder):
    """The broker has no user `device`, and the ACL `pattern readwrite devices/%u/#`."""
    for version in VERSIONS:
        client = rawmqtt.Client.connect(*address, "any-id", 5, sock=secured(address, folder, version))
        assert client.subscribe(("devices/device/#", 0)) == [0]
        denied = client.publish("devices/other/state", b"no", 1, wait=False)
        assert client.ack(rawmqtt.PUBACK, denied).reason == 0x87
        client.publish("devices/device/state", b"on", 1)
        assert client.message().payload == b"on"
        client.disconnect()
