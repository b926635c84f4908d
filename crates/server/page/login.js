// Who the page asks for. The token is in the memory of this page, and goes with it.

import { ask, session } from './api.js';
import { el } from './dom.js';

/**
 * A form to log in with.
 * @param {() => string} base where the server is that is asked
 * @param {() => void} done
 */
export function loginForm(base, done) {
  const name = el('input', { id: 'user', autocomplete: 'username', required: true, autocapitalize: 'none', spellcheck: 'false' });
  const password = el('input', { id: 'password', type: 'password', autocomplete: 'current-password' });
  const note = el('p', { class: 'note', role: 'alert', 'data-fault': 'true', hidden: true });
  const enter = el('button', { class: 'main' }, 'Log in');
  const submit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    enter.disabled = true;
    note.hidden = true;
    try {
      const { token } = await ask(`${base()}v3/auth/authenticate`, { name: name.value, password: password.value });
      Object.assign(session, { user: name.value, token });
      password.value = '';
      done();
    } catch (error) {
      note.textContent = `Login failed: ${error instanceof Error ? error.message : error}`;
      note.hidden = false;
      password.select();
    }
    enter.disabled = false;
  };
  return el('form', { class: 'login', onsubmit: submit },
    el('h1', {}, 'Log in'),
    el('p', { class: 'summary' }, 'This cluster requires authentication.'),
    el('label', { for: 'user' }, 'Username'), name,
    el('label', { for: 'password' }, 'Password'), password,
    el('div', { class: 'buttons' }, enter), note);
}

export function logOut() {
  Object.assign(session, { user: '', token: '' });
}
