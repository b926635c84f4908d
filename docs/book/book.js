// Embeds the trace viewer in the chapters. The traces are generated, so the Markdown has only empty
// placeholders: a repository browser would show a frame as text, and a link would be broken.
for (const placeholder of document.querySelectorAll('div.run')) {
  const frame = document.createElement('iframe');
  frame.className = 'run';
  frame.title = placeholder.title;
  frame.src = placeholder.dataset.src;

  const link = document.createElement('a');
  link.href = placeholder.dataset.src;
  link.textContent = 'Open the trace in a full page';

  const caption = document.createElement('p');
  caption.append(link, '. ', placeholder.dataset.hint ?? '');
  placeholder.replaceWith(frame, caption);
}
