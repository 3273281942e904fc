"""Identify shared work across processes: the keys of calls, and the functions behind them."""
