"""What every benchmark part uses: alternating rounds, the control measurement, figures and their files."""
