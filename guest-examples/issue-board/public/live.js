// Shows the parts of the page that the server sends. A part that has not changed keeps what the user has typed.
const shown = {};
new EventSource("/events").onmessage = ({ data }) => {
  for (const [id, html] of Object.entries(JSON.parse(data))) {
    if (shown[id] !== html) document.getElementById(id).innerHTML = shown[id] = html;
  }
};
