"""Users with permissions, and the result of a login in each protocol."""

import rawamqp
from management import path
from test_access import rabbit_hash

ALL = {"configure": ".*", "write": ".*", "read": ".*"}


def amqp_code(broker, **options):
    try:
        rawamqp.Conn.open(f"{broker.host}:{broker.port}", **options).close()
    except rawamqp.ConnectionClosed as closed:
        return closed.reply_code
    return 200


def outcomes(broker, user, password):
    """Of AMQP, MQTT 3.1.1 and HTTP."""
    login = {"user": user, "password": password}
    return [amqp_code(broker, **login), broker.knock(level=4, **login).reason,
            broker.api(user, password).request("GET", "whoami").status]


def user(api, name="ada", tags="policymaker", vhost="/", **permissions):
    api.put(f"users/{name}", {"password_hash": rabbit_hash("sha256"), "tags": tags})
    api.put(path("permissions", vhost, name), ALL | permissions)
    return api.as_user(name, "pw")
