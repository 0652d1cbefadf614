// The login. Its token is kept in local storage, so that all tabs share it.

import { address, ApiError, jsonOf, send } from './http';
import type { Result, Schema } from './types';

export type Tag = 'management' | 'policymaker' | 'monitoring' | 'administrator';
export type User = Result<'get', '/api/whoami'>;

interface Stored {
  token: string;
  user: User;
  refresh?: { token: string; atMs: number };
}

type PendingLogin = Schema['Authorization'] & {
  returnTo: string;
  isPopup: boolean;
};

const KEY = `menzil.session:${location.pathname}`;
const PENDING_KEY = `menzil.oauth2:${location.pathname}`;
const REDIRECT_URI = location.origin + location.pathname;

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
      this.#stored = read(KEY);
      this.isExpired = false;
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
    this.#store(undefined);
    await send('/api/login', { method: 'DELETE', headers, keepalive: true }).catch(() => undefined);
  }

  /** Goes to the authorization server; in a new window if this one has a page to keep. */
  async beginOAuth2(): Promise<void> {
    const popup = this.user ? open('', '_blank', 'popup,width=520,height=680') : null;
    const path = address('/api/login/oauth2', { redirect_uri: REDIRECT_URI });
    const begun = await send(path, {}).then(jsonOf<Schema['Authorization']>, (error: unknown) => {
      popup?.close();
      throw error;
    });
    const pending: PendingLogin = { ...begun, returnTo: location.hash, isPopup: popup !== null };
    localStorage.setItem(PENDING_KEY, JSON.stringify(pending));
    (popup ?? window).location.assign(begun.url);
  }

  /** Completes the login if the authorization server has sent the browser here. */
  async finishOAuth2(): Promise<void> {
    const query = new URLSearchParams(location.search);
    if (!query.has('state')) return;
    const pending = read<PendingLogin>(PENDING_KEY);
    localStorage.removeItem(PENDING_KEY);
    history.replaceState(null, '', location.pathname + (pending?.returnTo ?? ''));
    dispatchEvent(new HashChangeEvent('hashchange'));
    if (pending?.state !== query.get('state')) throw new Error('This login was not started here. Log in again.');
    const code = query.get('code');
    if (!code) throw new Error(`The login was refused: ${query.get('error_description') ?? query.get('error')}`);
    const { code_verifier } = pending;
    this.#open(await post('/api/login/oauth2', { code, code_verifier, redirect_uri: REDIRECT_URI }));
    if (pending.isPopup) close();
  }

  async #refresh(): Promise<boolean> {
    const stored = this.#stored;
    if (this.#isRefreshing || !stored?.refresh) return this.#isRefreshing;
    this.#isRefreshing = true;
    const refresh_token = stored.refresh.token;
    try {
      const next = await post<Schema['OAuth2Session']>('/api/login/oauth2', { refresh_token });
      this.#open({ ...next, refresh_token: next.refresh_token ?? refresh_token });
      return true;
    } catch (error) {
      const isUnreachable = error instanceof ApiError && error.status === 0;
      if (!isUnreachable && this.#stored === stored) this.#store({ token: stored.token, user: stored.user });
      return false;
    } finally {
      this.#isRefreshing = false;
    }
  }

  #open({ token, user, expires_in, refresh_token }: Schema['OAuth2Session']): void {
    const refresh = refresh_token ? { token: refresh_token, atMs: Date.now() + expires_in * 800 } : undefined;
    this.#store({ token: token.value, user, refresh });
    this.isExpired = false;
  }

  #store(stored: Stored | undefined): void {
    this.#stored = stored;
    if (stored) localStorage.setItem(KEY, JSON.stringify(stored));
    else localStorage.removeItem(KEY);
  }
}

export const session = new Session();
