// Runs before the first paint (blocking, tiny), so that a dark page never flashes white.
const theme = localStorage.getItem('theme');
if (theme === 'dark' || theme === 'light') document.documentElement.dataset.theme = theme;
