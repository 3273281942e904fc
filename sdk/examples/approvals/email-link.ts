// An agent that emails a link to its approver, and the page behind that link. See ops/docs/messages.md.
// A worker that imports this module serves the queue `returns`.
// `page` fits any server that passes a standard `Request`.

import runstate, { ConflictError, NotFoundError, type Question } from 'runstate-cluster-sdk';

type Approval = { text: string; approver: string };

function sendLink(question: Question): void {
  const { approver } = question.data as Approval;
  console.log(`to ${approver}: https://example.com/questions/${question.id}`); // stands for an email
}

export const refund = runstate.agent('returns', async (order: string) => {
  const question = { text: `Refund order ${order}?`, approver: 'ann@example.com' };
  const answer = await runstate.ask(question, { timeout: '3d', notify: sendLink });
  return answer === true ? 'refunded' : 'declined';
});

const FORM = `<form method="post">
<button formaction="?approve=yes">Approve</button> <button formaction="?approve=no">Reject</button>
</form>`;
const escape = (text: string) => text.replace(/[&<>"']/g, (character) => `&#${character.charCodeAt(0)};`);
const html = (body: string, status = 200) =>
  new Response(body, { status, headers: { 'Content-Type': 'text/html; charset=utf-8' } });

export async function page(id: string, request: Request): Promise<Response> {
  const user = request.headers.get('X-Forwarded-Email'); // stands for your login
  try {
    const question = await runstate.question(id);
    if (question.state === 'open') {
      const { text, approver } = question.data as Approval;
      if (user !== approver) return html('You may not answer this question.', 403);
      if (request.method !== 'POST') return html(`<p>${escape(text)}</p>${FORM}`);
      await question.answer(new URL(request.url).searchParams.get('approve') === 'yes', { by: user });
      return html('Thank you.');
    }
  } catch (error) {
    // ConflictError means that the question closed just before the answer.
    // NotFoundError means that its job was deleted, or that the link is damaged.
    if (!(error instanceof ConflictError || error instanceof NotFoundError)) throw error;
  }
  return html('This question has closed.', 410);
}
