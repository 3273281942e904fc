"""Timers: one-shot, interval and cron schedules."""
