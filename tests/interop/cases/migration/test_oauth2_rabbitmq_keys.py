"""The `auth_oauth2.*` and `management.oauth_*` keys of rabbitmq.conf, against a mock provider."""

import base64
import contextlib
import json
import urllib.parse

import pytest

from command_line import Ctl, menzil
from mqtt_node import Node
from test_oauth2 import bearer, issuer  # noqa: F401
from tls_fixtures import Pki, api_over, logs_in, may
from web_service import web_service

CONSOLE = "https://mq.test/"
CALLBACK = f"{CONSOLE}js/oidc-oauth/login-callback.html"
OLD_CONSOLE = "https://old.test/"
REGISTERED = [CONSOLE, CALLBACK, OLD_CONSOLE]
BASIC = "Basic " + base64.b64encode(b"console:s%3Acret").decode()
METHODS = {"basic": ["client_secret_basic"], "post": ["client_secret_post"],
           "both": ["client_secret_basic", "client_secret_post"]}
FILE = """
auth_backends.1 = oauth2
auth_backends.2 = internal
auth_oauth2.resource_server_id = mq
auth_oauth2.resource_server_type = broker
auth_oauth2.issuer = {url}/basic
auth_oauth2.discovery_endpoint_path = /metadata
auth_oauth2.discovery_endpoint_params.appid = a&b
auth_oauth2.https.cacertfile = {ca}
auth_oauth2.preferred_username_claims.1 = email
auth_oauth2.oauth_providers.files.signing_keys.shared = {keys}/shared
auth_oauth2.resource_servers.1.id = devices
auth_oauth2.resource_servers.1.oauth_provider_id = files
auth_oauth2.resource_servers.1.require_exp = false
auth_oauth2.resource_servers.portal.oauth_provider_id = files
management.oauth_enabled = true
management.oauth_client_id = console
management.oauth_client_secret = s:cret
management.oauth_token_endpoint_params.resource = r
management.oauth_resource_servers.1.id = devices
management.oauth_resource_servers.1.disabled = true
management.oauth_resource_servers.portal.oauth_initiated_logon_type = idp_initiated
management.oauth_resource_servers.portal.oauth_provider_url = https://portal.test/
management.oauth_resource_servers.portal.label = Staff
auth_oauth2.resource_servers.post.scope_prefix = mq.
management.oauth_resource_servers.post.oauth_metadata_url = {url}/post/metadata?appid=a%26b
management.oauth_resource_servers.post.oauth_authorization_endpoint_params.prompt = login
management.oauth_resource_servers.post.oauth_authorization_endpoint_params.state = fixed
auth_oauth2.resource_servers.both.scope_prefix = mq.
management.oauth_resource_servers.both.oauth_metadata_url = {url}/both/metadata?appid=a%26b
"""


class Provider:
    """Its client is registered for `client_secret_post` below /post, and elsewhere for `client_secret_basic`."""

    def __init__(self, keys):
        self.keys, self.headers, self.requests, self.url = keys, [], [], ""

    def answer(self, path, form):
        _, tenant, endpoint = path.split("/")
        if endpoint == "metadata" and form == {"appid": "a&b"}:
            urls = {name: f"{self.url}/{tenant}/{name}"
                    for name in ("jwks_uri", "authorization_endpoint", "token_endpoint", "end_session_endpoint")}
            return json.dumps(urls | {"token_endpoint_auth_methods_supported": METHODS[tenant]})
        if endpoint == "jwks_uri":
            return json.dumps({"keys": [self.keys.jwk("ed")]})
        if endpoint == "authorization_endpoint":
            if form["redirect_uri"] not in REGISTERED:
                return 400, "Invalid parameter: redirect_uri"
            return 302, "", {"Location": form["redirect_uri"] + "?error=login_required"}
        header = self.headers[-1].get("Authorization")
        self.requests.append(form)
        if (header, form.get("client_secret")) != ((None, "s:cret") if tenant == "post" else (BASIC, None)):
            return 401, json.dumps({"error": "invalid_client"})
        if form.get("refresh_token") == "revoked":
            return 400, json.dumps({"error": "invalid_grant", "error_description": "The grant\nis revoked"})
        if form.get("refresh_token") == "outage":
            return 502, "Bad Gateway"
        token = self.keys.token("EdDSA", aud="mq" if tenant == "basic" else tenant, scope="mq.tag:management")
        return json.dumps({"access_token": token, "refresh_token": "next", "id_token": "id"})


@pytest.fixture(scope="module")
def site(tmp_path_factory, issuer):
    folder, provider = tmp_path_factory.mktemp("keys"), Provider(issuer)
    pki = Pki(folder / "tls")
    with web_service(pki, provider.answer, requests=provider.headers) as provider.url:
        (folder / "rabbitmq.conf").write_text(FILE.format(url=provider.url, ca=pki.ca, keys=issuer.folder))
        with contextlib.closing(Node(folder / "data", ["segment_bytes=4 MiB"])) as broker:
            broker.settings = ["--config", folder / "rabbitmq.conf"]
            broker.start()
            yield broker, provider


def request(broker, method, target, body=None, **options):
    return api_over(broker, "http").request(method, target, body, **options)


def query(url):
    return dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(url).query))


def test_every_key_is_applied_and_each_login_is_offered(site):
    broker, _ = site
    assert "has no effect" not in broker.logged()
    methods = request(broker, "GET", "login").json
    assert methods["password_form"] is False
    assert [(one["resource_server"], one["label"], one["portal_url"]) for one in methods["sign_on"]] == [
        ("mq", None, None), ("both", None, None), ("portal", "Staff", "https://portal.test/"), ("post", None, None)]


@pytest.mark.parametrize("server, parameters, attempts", [
    ("mq", {"audience": "mq"}, 1), ("post", {"prompt": "login"}, 1), ("both", {"audience": "both"}, 2)])
def test_a_login_follows_the_keys_and_the_discovery_document(site, server, parameters, attempts):
    broker, provider = site
    begun = request(broker, "GET", f"login/oauth2?redirect_uri={CONSOLE}&resource_server={server}").json
    asked = query(begun["url"])
    assert (asked["redirect_uri"], asked["state"]) == (CALLBACK, begun["state"])
    assert {key: asked[key] for key in ("audience", "prompt") if key in asked} == parameters
    provider.requests.clear()
    body = {"code": "c", "code_verifier": begun["code_verifier"], "redirect_uri": CONSOLE, "resource_server": server}
    session = request(broker, "POST", "login/oauth2", body).json
    assert session["user"]["tags"] == ["management"]
    assert [(one["redirect_uri"], one["resource"]) for one in provider.requests] == [(CALLBACK, "r")] * attempts
    assert query(session["logout_url"]) == {"client_id": "console", "id_token_hint": "id"}


@pytest.mark.parametrize("console, expected", [
    (OLD_CONSOLE, OLD_CONSOLE),
    (CONSOLE, CALLBACK),
    ("https://unknown.test/", "https://unknown.test/js/oidc-oauth/login-callback.html"),
])
def test_a_registration_for_release_0_2_0_stays_valid(site, console, expected):
    broker, provider = site
    begun = request(broker, "GET", f"login/oauth2?redirect_uri={console}").json
    assert query(begun["url"])["redirect_uri"] == expected
    request(broker, "POST", "login/oauth2", {"code": "c", "code_verifier": "v", "redirect_uri": console})
    assert provider.requests[-1]["redirect_uri"] == expected


def test_the_callback_leads_to_the_console(site):
    answer = request(site[0], "GET", "/js/oidc-oauth/login-callback.html?code=a%20b&state=s")
    assert urllib.parse.urljoin(CALLBACK, answer.headers["Location"]) == f"{CONSOLE}?code=a%20b&state=s"


def test_a_refusal_is_logged_and_differs_from_an_outage(site):
    broker, _ = site
    answers = [request(broker, "POST", "login/oauth2", {"refresh_token": one}) for one in ("revoked", "outage", "next")]
    assert [one.status for one in answers] == [401, 503, 200]
    assert "invalid_grant" in answers[0].json["reason"]
    assert 'error=invalid_grant error_description="The grant\\nis revoked"' in broker.logged()
    assert "502" in broker.logged() and "s:cret" not in broker.logged()


def test_a_portal_posts_a_token_from_its_own_origin(site, issuer):
    broker, _ = site
    headers = {"Origin": "https://portal.test", "Sec-Fetch-Site": "cross-site"}
    token = issuer.token(aud="portal", scope="portal.tag:monitoring")
    answer = request(broker, "POST", "/login", f"access_token={token}", headers=headers)
    session = json.loads(urllib.parse.parse_qs(answer.headers["Location"].removeprefix("./#"))["session"][0])
    assert bearer(broker, session["token"]["value"]).json["tags"] == ["monitoring"]
    assert request(broker, "POST", "/login", f"access_token={token}x", headers=headers).status == 401
    assert request(broker, "POST", "login", f"username=&password={token}", headers=headers).status == 403


def test_the_audience_selects_the_keys_and_rules(site, issuer):
    broker, _ = site
    scope = "devices.tag:management mq.tag:monitoring"
    user = bearer(broker, issuer.token(aud="devices", exp=None, email="a@b", scope=scope)).json
    assert (user["name"], user["tags"]) == ("a@b", ["management"])
    for token in (issuer.token(aud="devices", exp=1, scope=scope), issuer.token(aud=["devices", "portal"], scope=scope),
                  issuer.token("EdDSA", aud="devices", scope=scope), issuer.token("EdDSA", exp=None, scope=scope),
                  issuer.token(aud="other", scope=scope)):
        assert bearer(broker, token).status == 401


def test_authorization_details_grant_permissions(site, issuer):
    details = [
        {"type": "broker", "locations": "cluster:m*/vhost:%2F/queue:mine*", "actions": ["configure", "monitoring"]},
        {"type": "broker", "locations": ["cluster:other", "vhost:%2F", "cluster:mq/queue:a/exchange:b"],
         "actions": "configure"},
        {"type": "other", "locations": "cluster:mq", "actions": ["configure", "administrator"]},
    ]
    token = issuer.token("EdDSA", scope=None, authorization_details=details)
    assert bearer(site[0], token).json["tags"] == ["monitoring"]
    with site[0].amqp(password=token) as conn:
        for name in "mine1", "a", "b":
            assert may(conn, "queue.declare", queue=name, durable=True) == (name == "mine1")


def test_signing_keys_are_added_while_the_server_runs(site, issuer):
    broker, ctl = site[0], Ctl(site[0])
    ctl("add_signing_key", "p256", "--pem-file", issuer.folder / "p256")
    ctl("add_uaa_key", "uaa", "--json", json.dumps({"kty": "MAC", "alg": "HS256", "value": "s" * 64}))
    assert logs_in(broker, user="", password=issuer.token("ES256"))
    assert logs_in(broker, user="", password=issuer.token(header={"kid": "uaa"}))
    assert not logs_in(broker, user="", password=issuer.token("ES256", aud="devices"))
    assert "public key" in ctl("add_signing_key", "bad", "--pem", (issuer.folder / "rsa.key").read_text(), code=69)


def test_signing_keys_in_erlang_terms_apply(tmp_path, issuer):
    (tmp_path / "advanced.config").write_text("""
        [{rabbit, [{auth_backends, [rabbit_auth_backend_oauth2]}]},
         {rabbitmq_auth_backend_oauth2, [{resource_server_id, <<"mq">>}, {key_config, [{signing_keys, #{
            <<"p256">> => {pem, <<"PEM">>},
            <<"rsa">> => {pem_file, "FILE"},
            <<"uaa">> => {map, #{<<"kty">> => <<"MAC">>, <<"alg">> => <<"HS256">>, <<"value">> => <<"SECRET">>}}
         }}]}]}].""".replace("FILE", str(issuer.folder / "rsa")).replace("SECRET", "s" * 64)
        .replace("PEM", (issuer.folder / "p256").read_text()))
    (tmp_path / "rabbitmq.conf").write_text("")
    with contextlib.closing(Node(tmp_path / "data", ["segment_bytes=4 MiB"])) as broker:
        broker.settings = ["--config", tmp_path / "rabbitmq.conf"]
        broker.start()
        for token in issuer.token("ES256"), issuer.token("RS256"), issuer.token(header={"kid": "uaa"}):
            assert logs_in(broker, user="", password=token)
        assert not logs_in(broker, user="", password=issuer.token("ES384"))


def test_an_unknown_provider_stops_the_start(tmp_path):
    (tmp_path / "rabbitmq.conf").write_text("auth_backends.1 = oauth2\nauth_oauth2.default_oauth_provider = absent\n")
    said = menzil("server", "--config", tmp_path / "rabbitmq.conf", "--print-config", code=2)
    assert "default_oauth_provider" in said
