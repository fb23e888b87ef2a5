"""The DDS and ROS 2 bridge, on Cyclone DDS."""
