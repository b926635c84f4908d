// The login form.

import { isTransient, messageOf } from './api.js';
import { el } from './dom.js';
import { Session } from './session.js';
import { Task } from './task.js';

/**
 * @param {import('./gateway.js').Gateway} gateway
 * @param {string} reason why a login is needed
 * @param {(session: Session) => void} onLogin
 */
export function loginForm(gateway, reason, onLogin) {
  const name = el('input', { id: 'user', autocomplete: 'username', required: true, autocapitalize: 'none', spellcheck: 'false' });
  const password = el('input', { id: 'password', type: 'password', autocomplete: 'current-password' });
  const note = el('p', { class: 'note', role: 'alert', 'data-fault': 'true', hidden: true });
  const enter = el('button', { class: 'main' }, 'Log in');
  /** @type {Task<Session>} */
  const login = new Task(() => {
    enter.disabled = login.isPending;
    note.hidden = login.state !== 'failed';
    if (login.value) {
      onLogin(login.value);
    } else if (login.state === 'failed') {
      const hint = isTransient(login.error) ? ' A login needs a reachable member with a quorum.' : '';
      note.textContent = `Login failed: ${messageOf(login.error)}.${hint}`;
      password.select();
    }
  });
  const submit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const user = name.value;
    login.run(async () => new Session(user, await gateway.authenticate(user, password.value)));
  };
  return el('form', { class: 'login', onsubmit: submit },
    el('h1', {}, 'Log in'),
    el('p', { class: 'summary' }, reason),
    el('label', { for: 'user' }, 'Username'), name,
    el('label', { for: 'password' }, 'Password'), password,
    el('div', { class: 'buttons' }, enter), note);
}
