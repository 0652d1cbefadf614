"""The checks of tests/interop/cases/security/test_tls_certificates.py, against RabbitMQ and mosquitto."""

import getpass
import socket
import subprocess

import pytest

import install
from broker import free_port
from serve import RabbitMq4
from support import tls_guides
from support.polling import until

MOSQUITTO_VERSION = ""


def is_listening(address):
    with socket.socket() as sock:
        return sock.connect_ex(address) == 0


@pytest.mark.parametrize("recipe", tls_guides.RECIPES)
def test_mosquitto_accepts_the_certificates(recipe, tmp_path):
    folder, address = tls_guides.make(recipe, tmp_path), ("127.0.0.1", free_port())
    # mosquitto reads a passphrase only from a terminal.
    tls_guides.run(folder, f"pkey -in server.key -passin pass:{tls_guides.PASSPHRASE} -out plain.key")
    (folder / "acl").write_text("pattern readwrite devices/%u/#\n")
    (folder / "mosquitto.conf").write_text(
        f"user {getpass.getuser()}\nacl_file {folder}/acl\nlistener {address[1]} {address[0]}\ncafile ca.crt\n"
        "certfile server.crt\nkeyfile plain.key\nrequire_certificate true\nuse_identity_as_username true\n")
    binary = install.conda("mosquitto", MOSQUITTO_VERSION) / "sbin" / "mosquitto"
    with subprocess.Popen([binary, "-c", "mosquitto.conf"], cwd=folder) as process:
        try:
            until(lambda: process.poll() is not None or is_listening(address))
            tls_guides.assert_device_uses_its_topics(address, folder)
        finally:
            process.kill()


def test_rabbitmq_accepts_the_certificates_and_derives_the_same_names(tmp_path):
    folders = [tls_guides.make(recipe, tmp_path) for recipe in tls_guides.RECIPES]
    address = "127.0.0.1", free_port()
    tls_guides.install_server_files(folders[0], tmp_path)
    options = {"cacertfile": tmp_path / "ca.crt", "certfile": tmp_path / "server.crt",
               "keyfile": tmp_path / "server.key", "password": tls_guides.PASSPHRASE, "verify": "verify_peer",
               "fail_if_no_peer_cert": "true"}
    rabbit = RabbitMq4(f"listeners.ssl.default = {address[0]}:{address[1]}", "auth_mechanisms.1 = EXTERNAL",
                       *(f"ssl_options.{key} = {value}" for key, value in options.items()))
    try:
        (rabbit.folder / "plugins").write_text("[rabbitmq_management,rabbitmq_auth_mechanism_ssl].\n")
        rabbit.start()
        users = ["CN=device", "O=client,CN=device", tls_guides.RABBITMQ_NAME]
        everything = {"vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}
        rabbit.api().request("POST", "definitions", {
            "users": [{"name": user, "password_hash": "", "tags": []} for user in users],
            "permissions": [{"user": user, **everything} for user in users]})
        for folder in folders:
            tls_guides.install_server_files(folder, tmp_path)
            rabbit.control("eval", "ssl:clear_pem_cache().")
            tls_guides.assert_amqp_login(address, folder)
        tls_guides.issue_unusual_subject(folders[-1])
        tls_guides.assert_amqp_login(address, folders[-1], "unusual")
    finally:
        rabbit.close()
