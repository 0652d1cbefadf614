"""A check that a packaged binary has the optional features."""

import contextlib

import broker


def check_features(binary, settings):
    """A build that lacks a feature does not start with its settings."""
    with contextlib.closing(broker.Menzil(binary)) as server, broker.reserve_port(server.host) as unused:
        address = f"{server.host}:{unused.getsockname()[1]}"
        settings.write_text(f"""
            auth_backends = ["ldap", "http"]
            log_otlp_url = "http://{address}/v1/logs"
            [ldap]
            servers = ["ldap://{address}"]
            user_dn_pattern = "cn=${{username}}"
            [auth_http]
            user_path = "http://{address}/user"
            vhost_path = "http://{address}/vhost"
            resource_path = "http://{address}/resource"
        """)
        server.settings = ["--config", settings]
        server.fresh()
