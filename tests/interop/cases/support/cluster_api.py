"""HTTP requests that are repeated until a cluster answers in full, and settings for logins by token."""

import base64
import json

import pytest

from support.polling import until

SECRET = b"s" * 64
SETTING = {"vhosts": [{"name": "configured"}], "queues": [{"vhost": "configured", "name": "from-setting"}]}


def ask(api, *request, **options):
    """The first answer that is neither a 503 nor incomplete."""
    def complete():
        answer = api.request(*request, **options)
        is_partial = any(name.lower().startswith("menzil-missing") for name in answer.headers)
        return answer if answer.status != 503 and not is_partial else print(request, answer)

    return until(complete)


def done(api, *request, **options):
    answer = ask(api, *request, **options)
    assert answer.status < 300, (request, answer)
    return answer.json


def encoded(raw):
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("files")
    (folder / "key").write_text(json.dumps({"kid": "k", "kty": "oct", "k": encoded(SECRET)}))
    (folder / "settings.toml").write_text('auth_backends = ["oauth2", "internal"]\n[oauth2]\n'
                                          f'resource_server_id = "mq"\nsigning_keys.k = "{folder / "key"}"\n')
    (folder / "definitions").write_text(json.dumps(SETTING))
    return folder
