// The login. Its token is kept in local storage, so that all tabs share it.

import { address, ApiError, jsonOf, send } from './http';
import type { Result, Schema } from './types';

export type Tag = 'management' | 'policymaker' | 'monitoring' | 'administrator';
export type User = Result<'get', '/api/whoami'>;

interface Stored {
  token: string;
  user: User;
  refresh?: { token: string; atMs: number };
  signOn?: { resourceServer: string; logoutUrl?: string };
}

type PendingLogin = Schema['Authorization'] & {
  resourceServer: string;
  returnTo: string;
  isPopup: boolean;
};

const KEY = `menzil.session:${location.pathname}`;
const PENDING_KEY = `menzil.oauth2:${location.pathname}`;
const REDIRECT_URI = location.origin + location.pathname;
const RETRY_MS = 3000;

function read<T>(key: string): T | undefined {
  try {
    return (JSON.parse(localStorage.getItem(key) ?? 'null') as T | null) ?? undefined;
  } catch {
    return undefined;
  }
}

async function post<T>(path: string, body: object): Promise<T> {
  return jsonOf<T>(await send(path, { method: 'POST', body: JSON.stringify(body) }));
}

class Session {
  #stored = $state.raw(read<Stored>(KEY));
  #isRefreshing = false;
  /** The server has refused the token. Pages stay as they are until the user logs in again. */
  isExpired = $state(false);

  constructor() {
    addEventListener('storage', (event) => {
      if (event.key !== KEY) return;
      const before = this.token;
      this.#stored = read(KEY);
      if (this.token !== before) this.isExpired = false;
    });
    setInterval(() => {
      if (!document.hidden && (this.#stored?.refresh?.atMs ?? Infinity) < Date.now()) void this.#refresh();
    }, 1000);
  }

  readonly token = $derived(this.#stored?.token);
  readonly user = $derived(this.#stored?.user);

  /** Whether the user has a tag, or one that includes it. */
  has(tag: Tag): boolean {
    const tags = this.user?.tags ?? [];
    return tag === 'management' || tags.includes(tag) || tags.includes('administrator');
  }

  /** Tags can change while a user is logged in. */
  update(user: User): void {
    if (this.#stored && JSON.stringify(user) !== JSON.stringify(this.user)) this.#store({ ...this.#stored, user });
  }

  /** Sends a request as the user. */
  async send(path: string, options: RequestInit = {}): Promise<Response> {
    const token = this.token;
    try {
      return await send(path, { ...options, headers: { ...options.headers, Authorization: `Bearer ${token}` } });
    } catch (error) {
      if (!(error instanceof ApiError) || !(error.isLoginRefused || error.message === 'Not management user'))
        throw error;
      if (token === this.token && !(await this.#refresh())) this.isExpired = true;
      throw new ApiError(401, 'not_authorized', 'The login had expired, so nothing was changed. Try again.');
    }
  }

  /** With an empty user name, the password is an OAuth 2 access token. */
  async logIn(username: string, password: string): Promise<void> {
    this.#open(await post('/api/login', { username, password }));
  }

  async logOut(): Promise<void> {
    const headers = { Authorization: `Bearer ${this.token}` };
    const logoutUrl = this.#stored?.signOn?.logoutUrl;
    this.#store(undefined);
    await send('/api/login', { method: 'DELETE', headers, keepalive: true }).catch(() => undefined);
    if (logoutUrl) location.assign(logoutUrl);
  }

  /** Goes to the authorization server; in a new window if this one has a page to keep. */
  async beginOAuth2({ resource_server, portal_url }: Schema['SignOn']): Promise<void> {
    if (portal_url) {
      open(portal_url, this.user ? '_blank' : '_self');
      return;
    }
    const popup = this.user ? open('', '_blank', 'popup,width=520,height=680') : null;
    const path = address('/api/login/oauth2', { redirect_uri: REDIRECT_URI, resource_server });
    const begun = await send(path, {}).then(jsonOf<Schema['Authorization']>, (error: unknown) => {
      popup?.close();
      throw error;
    });
    const pending: PendingLogin = {
      ...begun,
      resourceServer: resource_server,
      returnTo: location.hash,
      isPopup: popup !== null,
    };
    localStorage.setItem(PENDING_KEY, JSON.stringify(pending));
    (popup ?? window).location.assign(begun.url);
  }

  /** Completes the login if the authorization server has sent the browser here. */
  async finishOAuth2(): Promise<void> {
    if (location.hash.startsWith('#session=')) return this.#finishPortalLogin();
    const query = new URLSearchParams(location.search);
    if (!query.has('state')) return;
    const pending = read<PendingLogin>(PENDING_KEY);
    localStorage.removeItem(PENDING_KEY);
    history.replaceState(null, '', location.pathname + (pending?.returnTo ?? ''));
    dispatchEvent(new HashChangeEvent('hashchange'));
    if (pending?.state !== query.get('state')) throw new Error('This login was not started here. Log in again.');
    const code = query.get('code');
    if (!code) throw new Error(`The login was refused: ${query.get('error_description') ?? query.get('error')}`);
    const { code_verifier, resourceServer } = pending;
    const opened = await post<Schema['OAuth2Session']>('/api/login/oauth2', {
      code,
      code_verifier,
      redirect_uri: REDIRECT_URI,
      resource_server: resourceServer,
    });
    const back = `&post_logout_redirect_uri=${encodeURIComponent(REDIRECT_URI)}`;
    this.#open(opened, { resourceServer, logoutUrl: opened.logout_url ? opened.logout_url + back : undefined });
    if (pending.isPopup) close();
  }

  /** Anybody can make such a link, so it counts only where portals log users in. The server names the user. */
  async #finishPortalLogin(): Promise<void> {
    const given = new URLSearchParams(location.hash.slice(1)).get('session') ?? '';
    history.replaceState(null, '', location.pathname);
    dispatchEvent(new HashChangeEvent('hashchange'));
    const { sign_on } = await send('/api/login', {}).then(jsonOf<Schema['LoginMethods']>);
    const portal = sign_on.find((one) => one.portal_url);
    if (!portal?.portal_url) throw new Error('This login was not started here. Log in again.');
    const { token, expires_in } = JSON.parse(given) as Schema['LoginSession'];
    const user = await send('/api/whoami', { headers: { Authorization: `Bearer ${token.value}` } }).then(jsonOf<User>);
    this.#open({ token, user, expires_in }, { resourceServer: portal.resource_server, logoutUrl: portal.portal_url });
  }

  async #refresh(): Promise<boolean> {
    const stored = this.#stored;
    if (this.#isRefreshing || !stored?.refresh) return this.#isRefreshing;
    this.#isRefreshing = true;
    const refresh_token = stored.refresh.token;
    try {
      const body = { refresh_token, resource_server: stored.signOn?.resourceServer };
      const next = await post<Schema['OAuth2Session']>('/api/login/oauth2', body);
      this.#open({ ...next, refresh_token: next.refresh_token ?? refresh_token }, stored.signOn);
      return true;
    } catch (error) {
      const isOutage = error instanceof ApiError && (error.status === 0 || error.status === 429 || error.status >= 500);
      const refresh = isOutage ? { token: refresh_token, atMs: Date.now() + RETRY_MS } : undefined;
      if (this.#stored === stored) this.#store({ ...stored, refresh });
      return false;
    } finally {
      this.#isRefreshing = false;
    }
  }

  #open({ token, user, expires_in, refresh_token }: Schema['OAuth2Session'], signOn?: Stored['signOn']): void {
    const refresh = refresh_token ? { token: refresh_token, atMs: Date.now() + expires_in * 800 } : undefined;
    this.#store({ token: token.value, user, refresh, signOn });
    this.isExpired = false;
  }

  #store(stored: Stored | undefined): void {
    this.#stored = stored;
    if (stored) localStorage.setItem(KEY, JSON.stringify(stored));
    else localStorage.removeItem(KEY);
  }
}

export const session = new Session();
