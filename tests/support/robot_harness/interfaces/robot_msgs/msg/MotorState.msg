std_msgs/Header header
float32 temperature
float32 current
Winding[] windings
