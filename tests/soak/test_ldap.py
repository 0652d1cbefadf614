"""The directory and logins of tests/interop/cases/test_auth_backends.py, against RabbitMQ's LDAP plugin."""

from serve import RabbitMq4
from support import ldap_directory
from tls_fixtures import pki  # noqa: F401


def tag_queries(tag_of_group):
    queries = [f'{{{tag}, {{in_group_nested, "{group}"}}}}' for group, tag in tag_of_group.items()]
    return f"[{{management, {{constant, true}}}}, {', '.join(queries)}]"


def test_rabbitmq_gives_the_same_users_the_same_tags(pki, tmp_path):
    with ldap_directory.serve(tmp_path, ldap_directory.server_certificate(pki.folder)) as (_, ldaps):
        options = {**ldap_directory.LOOKUP, "servers.1": "localhost", "port": ldaps.rsplit(":", 1)[1],
                   "use_ssl": "true", "ssl_options.cacertfile": pki.ca, "ssl_options.verify": "verify_peer"}
        rabbit = RabbitMq4("auth_backends.1 = internal", "auth_backends.2 = ldap",
                           *(f"auth_ldap.{key} = {value}" for key, value in options.items()))

        def configure(key, value):
            rabbit.control("eval", f"application:set_env(rabbitmq_auth_backend_ldap, {key}, {value}).")

        try:
            (rabbit.folder / "plugins").write_text("[rabbitmq_management,rabbitmq_auth_backend_ldap].\n")
            rabbit.start()
            configure("tag_queries", tag_queries(ldap_directory.TAG_OF_GROUP))
            ldap_directory.assert_logins(rabbit.api())
            referred = f'{{administrator, {{in_group, "{ldap_directory.REFERRED_GROUP}"}}}}'
            configure("tag_queries", f"[{{management, {{constant, true}}}}, {referred}]")
            assert ldap_directory.tags(rabbit.api(), r"CORP\carol") == {"management"}
        finally:
            rabbit.close()
