"""The environment of a chaos run: a proxied cluster, a fenced resource and a leadership monitor."""
