"""An alias for argparse's private subparsers type, which every command's `register` function takes."""

import argparse

type Commands = argparse._SubParsersAction[argparse.ArgumentParser]
