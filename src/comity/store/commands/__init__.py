"""Generic and internal command handlers: functions from (context, arguments) to an encoded reply."""
