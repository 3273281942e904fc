"""Task groups: finish when enough results have been accepted."""
