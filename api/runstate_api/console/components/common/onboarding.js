// The getting-started page for an empty space, and the sign-in page.
import { session } from '../../lib/api.js';
import { h } from '../../lib/html.js';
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

export const onboardingPage =
  () => h`${head('Get started',
    'This space has no activity yet. The overview appears when a client starts the first run.')}
<ol class="steps"><li><h2>Install the SDK</h2><p>In a checkout of runstate cluster:</p>${
  code('Shell', 'pip install ./sdk')}</li>
<li><h2>Configure the connection</h2>${code(
    'Shell',
    `export RUNSTATE_BASE_URL=${new URL('.', location.href).href.replace(/\/$/, '')}
export RUNSTATE_SPACE_ID=${session.whoami.spaceId}
export RUNSTATE_API_KEY=…   # an API key for this space`,
  )}</li>
<li><h2>Run the example</h2><p>Start it in two terminals at once. One process runs the function, and both
receive the result.</p>${code(
    'hello.py',
    PROGRAM,
  )}<p>Now <code>kill -9</code> the process that prints “working on”. The other takes over
when the lease expires, and the takeover appears in the console.</p></li></ol>
<p class="listen" role="status">${icon('wait')}Waiting for activity in space ${session.whoami.spaceName}</p>`;

export const signInPage = (
  error,
) => h`<div class="login"><h1 tabindex="-1"><img src="console/favicon.svg" alt="" width="32" height="32">runstate</h1>
<form data-login><label for="k">API key</label><input id="k" type="password"
  autocomplete="current-password" spellcheck="false" aria-describedby="k-e k-h" required>
<label class="show"><input type="checkbox" data-show> Show key</label><p id="k-e" class="badt"
  role="alert">${error}</p>
<button class="btn prim">Sign in</button>
<p id="k-h" class="mut">The <code>read</code> permission lets you view the key's space. You need <code>work</code> to
cancel, requeue and discard, <code>resource_config</code> to change limits, <code>content</code> to see what a
durable job has recorded, and <code>admin</code> to force release a claim.
The key is stored only in this tab, until you close it.</p></form>
<p class="mut">To create a key, run <code>runstate key create</code> on a node.</p></div>`;
