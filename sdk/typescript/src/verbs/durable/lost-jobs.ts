export { refuseWait, warnIfLate, warnIfUnrecorded, warnIfUnstreamed } from '../owners.js';
