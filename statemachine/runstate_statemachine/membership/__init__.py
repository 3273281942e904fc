"""Operations on the cluster itself: genesis, member replacement, restore and feature level."""
