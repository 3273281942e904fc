// Applies the saved theme. This script blocks the first paint, so that a dark page never flashes white.
const theme = localStorage.getItem('theme');
if (theme === 'dark' || theme === 'light') document.documentElement.dataset.theme = theme;
