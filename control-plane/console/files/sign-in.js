// Signs in at an OIDC provider, by the device flow or else with PKCE, and renews the ID token. The server relays the
// calls to the provider, so the page connects to nobody else.

import { get, hasToken, pause, post, replaceToken } from "./api.js";
import { h } from "./dom.js";

const PATH = "/copepod/v1/login";
const SESSION = "copepod.oidc";
const PENDING = "copepod.oidc.pending";

// A token is renewed this long before it expires.
const RENEWAL_MARGIN_MS = 20_000;

const relay = (issuer, form) => post(PATH, { issuer, form });
const stored = (key) => JSON.parse(sessionStorage.getItem(key) ?? "null");
const base64url = (bytes) => btoa(String.fromCharCode(...bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
const random = () => base64url(crypto.getRandomValues(new Uint8Array(32)));
const refusal = (response) => new Error(`The provider refused: ${response.error_description ?? response.error ?? "no ID token"}`);

let timer;

function accept(issuer, tokens, formerRefreshToken) {
  if (!tokens.id_token) throw refusal(tokens);
  replaceToken(tokens.id_token);
  const { exp } = JSON.parse(atob(tokens.id_token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/")));
  sessionStorage.setItem(SESSION, JSON.stringify({ issuer, refreshToken: tokens.refresh_token ?? formerRefreshToken, exp }));
}

async function keepRenewed() {
  clearTimeout(timer);
  const { issuer, refreshToken, exp } = stored(SESSION) ?? {};
  if (!refreshToken || !hasToken()) return forgetSignIn();
  if (exp * 1000 - RENEWAL_MARGIN_MS <= Date.now()) {
    // After a failed request the timer tries again; a refusal ends the session.
    const tokens = await relay(issuer, { grant_type: "refresh_token", refresh_token: refreshToken }).catch(() => null);
    if (tokens && !tokens.id_token) return forgetSignIn();
    if (tokens && stored(SESSION)) accept(issuer, tokens, refreshToken);
  }
  timer = setTimeout(keepRenewed, RENEWAL_MARGIN_MS / 2);
}

function forgetSignIn() {
  sessionStorage.removeItem(SESSION);
}

// Completes a sign-in that has returned from the provider, and keeps the token of a session fresh.
export async function resumeSignIn() {
  const [query, pending] = [new URLSearchParams(location.search), stored(PENDING)];
  if (pending && query.get("state") === pending.state) {
    sessionStorage.removeItem(PENDING);
    history.replaceState(null, "", location.pathname + pending.place);
    if (!query.has("code")) throw refusal(Object.fromEntries(query));
    accept(pending.issuer, await relay(pending.issuer, { grant_type: "authorization_code", code: query.get("code"), ...pending.form }));
  }
  await keepRenewed();
}

async function byRedirect({ issuer, clientId, scope, authorizationEndpoint }) {
  const [state, form] = [random(), { code_verifier: random(), redirect_uri: location.origin + location.pathname }];
  sessionStorage.setItem(PENDING, JSON.stringify({ issuer, state, form, place: location.search + location.hash }));
  const challenge = base64url(new Uint8Array(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(form.code_verifier))));
  const query = { response_type: "code", client_id: clientId, scope, state, nonce: state, redirect_uri: form.redirect_uri, code_challenge: challenge, code_challenge_method: "S256" };
  const link = new URL(authorizationEndpoint);
  for (const [name, value] of Object.entries(query)) link.searchParams.set(name, value);
  location.assign(link);
}

async function byDeviceCode({ issuer, scope }, place) {
  const grant = await relay(issuer, { scope });
  const href = grant.verification_uri_complete ?? grant.verification_uri;
  if (!href?.startsWith("https://")) throw refusal(grant);
  place.replaceChildren("Confirm the code ", h("code", grant.user_code), " at ", h("a", { href, target: "_blank", rel: "noopener" }, new URL(href).host));
  for (let seconds = grant.interval || 5; place.isConnected; ) {
    await pause(seconds * 1000);
    const tokens = await relay(issuer, { grant_type: "urn:ietf:params:oauth:grant-type:device_code", device_code: grant.device_code });
    if (tokens.error === "slow_down") seconds += 5;
    else if (tokens.error !== "authorization_pending") return accept(issuer, tokens);
  }
}

// A button for each provider that the server trusts. Calls `onSignedIn` when the token is set.
export async function signInButtons(onSignedIn) {
  forgetSignIn();
  const { issuers = [] } = await get(PATH).catch(() => ({}));
  return issuers.map((provider) => {
    const status = h("p", { role: "status" });
    const onclick = async () => {
      try {
        if (provider.error) throw new Error(provider.error);
        if (!provider.hasDeviceFlow) return await byRedirect(provider);
        await byDeviceCode(provider, status);
        if (status.isConnected) onSignedIn();
      } catch (error) {
        status.replaceChildren(h("span.bad", error.message));
      }
    };
    return h("div", h("button", { type: "button", onclick }, `Sign in with ${new URL(provider.issuer).host}`), status);
  });
}
