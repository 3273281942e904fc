// Before there is anything to see: the first steps in an empty space, and the page that asks for a key.
import { session } from '../lib/api.js';
import { h } from '../lib/html.js';
import { button, head, icon } from './widgets.js';

const code = (label, text) =>
  h`<div class="code"><div>${label}${button('copy', 'Copy', 'quiet')}</div><pre tabindex="0">${text}</pre></div>`;

const PROGRAM = `import time

import runstate


@runstate.once
def profile(company: str) -> dict[str, object]:
    print("working on", company)
    time.sleep(20)
    return {"company": company, "employees": 1200}


print(profile("acme"))`;

export const firstSteps =
  () => h`${head('Nothing has run here yet',
    'Three steps to the first run. This page turns into the overview with the first call.')}
<ol class="steps"><li><h2>Install the client</h2>${code('Shell', 'pip install runstate-sdk')}</li>
<li><h2>Tell it where the cluster is</h2>${code(
    'Shell',
    `export RUNSTATE_BASE_URL=${new URL('.', location.href).href.replace(/\/$/, '')}
export RUNSTATE_SPACE_ID=${session.whoami.spaceId}
export RUNSTATE_API_KEY=…   # a key of this space`,
  )}</li>
<li><h2>Share one piece of work</h2><p>Start this in two terminals at once. One runs it, both get the result.</p>${code(
    'hello.py',
    PROGRAM,
  )}<p>Now <code>kill -9</code> the one that says “working on”. The other takes over
when its lease has run out, and you see the takeover here.</p></li></ol>
<p class="listen" role="status">${icon('wait')}Waiting for the first call to space ${session.whoami.spaceName}</p>`;

export const signInPage = (
  error,
) => h`<div class="login"><h1 tabindex="-1"><img src="console/favicon.svg" alt="" width="32" height="32">runstate</h1>
<form data-login><label for="k">API key of a space</label><input id="k" type="password"
  autocomplete="current-password" spellcheck="false" aria-describedby="k-e k-h" required>
<label class="show"><input type="checkbox" data-show> Show the key</label><p id="k-e" class="badt"
  role="alert">${error}</p>
<button class="btn prim">Open the console</button>
<p id="k-h" class="mut">With <code>read</code> you see everything in the space. With <code>work</code> you
may also cancel, requeue and discard; with <code>resource_config</code> change limits; with <code>admin</code> release a
claim by force. The key stays in this tab and is gone when you close it.</p></form>
<p class="mut">No key yet? On a node: <code>runstate key create</code></p></div>`;
