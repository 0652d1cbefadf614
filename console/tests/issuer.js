// An OpenID provider that checks PKCE and logs in whoever presses its button.

import { createHash, generateKeyPairSync, randomUUID, sign } from 'node:crypto';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { text } from 'node:stream/consumers';

export class Issuer {
  scope = 'mq.tag:administrator mq.configure:*/* mq.write:*/* mq.read:*/*';
  lifetimeSeconds = 3600;
  refreshes = 0;
  hasRefreshTokens = false;
  /** The number of token requests that fail with 503 before the next one is answered. */
  outages = 0;
  #keys = generateKeyPairSync('rsa', { modulusLength: 2048 });
  #requests = new Map();
  #server = createServer((request, response) => this.#answer(request, response));

  async start() {
    await once(this.#server.listen(0, '127.0.0.1'), 'listening');
    this.url = `http://127.0.0.1:${this.#server.address().port}`;
    this.settings = `auth_backends = ["oauth2", "internal"]
      [oauth2]
      resource_server_id = "mq"
      issuer = "${this.url}"
      client_id = "console"`;
  }

  close() {
    this.#server.close().closeAllConnections();
  }

  token() {
    const exp = Math.floor(Date.now() / 1000) + this.lifetimeSeconds;
    const parts = [
      { alg: 'RS256', kid: 'k' },
      { iss: this.url, sub: 'ada', aud: 'mq', scope: this.scope, exp },
    ];
    const signed = parts.map((part) => Buffer.from(JSON.stringify(part)).toString('base64url')).join('.');
    return `${signed}.${sign('sha256', Buffer.from(signed), this.#keys.privateKey).toString('base64url')}`;
  }

  async #answer(request, response) {
    const { pathname, searchParams: query } = new URL(request.url, this.url);
    const json = (body) => response.end(JSON.stringify(body));
    if (pathname === '/.well-known/openid-configuration') {
      json({
        jwks_uri: `${this.url}/keys`,
        authorization_endpoint: `${this.url}/login`,
        token_endpoint: `${this.url}/token`,
        end_session_endpoint: `${this.url}/logout`,
      });
    } else if (pathname === '/keys') {
      json({ keys: [{ ...this.#keys.publicKey.export({ format: 'jwk' }), kid: 'k' }] });
    } else if (pathname === '/login') {
      const code = randomUUID();
      this.#requests.set(code, query);
      const back = `${query.get('redirect_uri')}?state=${query.get('state')}`;
      response.setHeader('Content-Type', 'text/html');
      response.end(`<a href="${back}&code=${code}">Allow</a> <a href="${back}&error=access_denied">Deny</a>
        <a href="${back}x&code=${code}">Forge</a>`);
    } else if (pathname === '/logout') {
      response.setHeader('Content-Type', 'text/html');
      response.end(`<a href="${query.get('post_logout_redirect_uri')}">Logged out</a>`);
    } else if (pathname === '/portal') {
      response.setHeader('Content-Type', 'text/html');
      response.end(`<form method="post" action="${this.consoleUrl}login">
        <input type="hidden" name="access_token" value="${this.token()}"><button>Open the console</button></form>`);
    } else if (pathname === '/token' && this.outages > 0) {
      this.outages--;
      response.writeHead(503).end();
    } else if (pathname === '/token' && this.#grants(new URLSearchParams(await text(request)))) {
      json({ access_token: this.token(), refresh_token: this.hasRefreshTokens ? 'refresh' : undefined });
    } else response.writeHead(400).end();
  }

  #grants(form) {
    if (form.get('client_id') !== 'console') return false;
    if (form.get('grant_type') === 'refresh_token') return form.get('refresh_token') === 'refresh' && ++this.refreshes;
    const asked = this.#requests.get(form.get('code'));
    const challenge = createHash('sha256').update(form.get('code_verifier')).digest('base64url');
    return asked?.get('code_challenge') === challenge && asked.get('redirect_uri') === form.get('redirect_uri');
  }
}
